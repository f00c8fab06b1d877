//! The public signatures that release 0.1.5 added. **Never edit this file.**

use crate::signatures::exactly;

#[rustfmt::skip]
mod library {
    use kinesis_stream::{DatabaseFault, DeadLetter, HandlerError, KinesisBroker};
    use super::exactly;

    calls! { KinesisBroker => close_on_signals(a: KinesisBroker) -> KinesisBroker; }

    calls! { DeadLetter => has_payload(a: &DeadLetter) -> bool; }

    calls! { HandlerError =>
        is_reject(a: &HandlerError) -> bool;
        is_unavailable(a: &HandlerError) -> bool;
    }
    const _: fn(&kinesis_stream::prelude::HandlerError) = |error| exactly::<HandlerError>(error);

    const _: DatabaseFault = DatabaseFault::TOO_LARGE;
    const _: fn(DatabaseFault) -> bool = |fault| matches!(fault, DatabaseFault::TOO_LARGE);
}

#[rustfmt::skip]
mod pipelines {
    use kinesis_stream::prelude::*;
    use tokio::task::JoinHandle;

    fn handled() -> JoinHandle<Result<(), KinesisError>> {
        tokio::spawn(async move {
            let broker = KinesisBroker::new().close_on_signals().connect().await?;
            broker.subscribe("numbers").await?.handle(8, async |record| {
                if record.payload().is_empty() { Err(HandlerError::reject("empty")) } else { Ok(()) }
            }).await
        })
    }
}
