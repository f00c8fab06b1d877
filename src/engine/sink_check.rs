//! The task that calls the user's check of the sink while records fail (B3).

use std::{panic::AssertUnwindSafe, sync::Arc};

use futures::FutureExt;
use tokio::{
    runtime::Handle,
    select,
    time::{Instant, sleep_until, timeout},
};

use crate::{
    config::{
        redelivery::NackReason,
        sink_check::SinkCheck,
        timing::{SINK_CHECK_INTERVAL, SINK_CHECK_TIMEOUT},
    },
    engine::state::{context::SubscriptionContext, failures::panics::panic_reason},
};

/// Spawns the task if the subscription has a check. It also runs during a close, whose drain may wait for a last
/// attempt.
pub(crate) fn start(context: &Arc<SubscriptionContext>) {
    let Some(check) = context.settings.retries.sink_check.clone() else { return };
    let context = Arc::clone(context);
    context.check_runtime.get_or_init(Handle::current);
    tokio::spawn(async move {
        select! {
            biased;
            _ = context.lifecycle.wait_over() => {}
            () = run(&context, &check) => {}
        }
    });
}

async fn run(context: &SubscriptionContext, check: &SinkCheck) {
    loop {
        let call = context.breaker.next_check().await;
        let next_at = Instant::now() + SINK_CHECK_INTERVAL;
        let result =
            match timeout(SINK_CHECK_TIMEOUT, AssertUnwindSafe(async { check.call().await }).catch_unwind()).await {
                Ok(Ok(result)) => result.map_err(NackReason::from_message),
                Ok(Err(panic)) => Err(panic_reason(&panic)),
                Err(_) => Err(NackReason::from_message(format_args!("no answer within {SINK_CHECK_TIMEOUT:?}"))),
            };
        if let Some(lasted) = context.breaker.on_checked(&call, result) {
            context.log_sink_recovery(lasted);
        }
        context.warn_if_sink_fails();
        context.events.wake();
        sleep_until(next_at).await;
    }
}
