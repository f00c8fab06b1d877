//! The public signatures that release 0.1.5 added to kinesis-stream, with all features.
//!
//! **Never edit this file.** If `.ci/run frozen` cannot compile it, programs for that release fail too.
//!
//! The lists were made from the sources of the release. In them, `@[..]` has the generic parameters of a type, and
//! `name[..]` those of a function. Values pass through `Some` or `exactly`, so no coercion hides a change.

#![allow(warnings, unused, deprecated, clippy::all, clippy::pedantic, clippy::nursery, clippy::restriction)]

fn main() {}

trait Is<T> {}
impl<T> Is<T> for T {}
fn exactly<T>(_: &impl Is<T>) {}

/// The type has these methods and associated functions.
macro_rules! calls {
    ($(@[$($generic:tt)*])? $type:ty => $(
        $name:ident $([$($own:tt)*])? ($($arg:ident: $input:ty),*) -> $output:ty $(where [$($clause:tt)*])?;
    )*) => {
        const _: () = {
            struct Of<T>(T);
            impl<$($($generic)*)?> Of<$type> {$(
                fn $name<$($($own)*)?>($($arg: $input),*) -> Option<$output> where $($($clause)*)? {
                    let result = Some(<$type>::$name($($arg),*));
                    result
                }
            )*}
        };
    };
}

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
