//! Classifies the error of a user function, which decides what happens to the record (A8, A14, B9, B13, Z6).
//!
//! **An `anyhow` context offers only `Display`,** so no downcast can reach a [`HandlerError`] that is such a context.
//! As a workaround, formatting a `HandlerError` records its class in a thread-local.

use std::{cell::Cell, error::Error, fmt, iter, time::Duration};

use crate::{
    config::redelivery::NackReason,
    delivery::step::Nack,
    error::{chain::ErrorChain, function::BoxedCause},
};

/// An error with which your function rejects its record, or reports an outage or overload. Any other error uses an
/// attempt.
///
/// For a batch of [`process`](crate::Batches::process) or of a [database sink](crate::DatabaseSink::write), an outage
/// or overload applies to the whole call, and a rejection halves the batch until the rejected record is isolated.
///
/// A `HandlerError` keeps its meaning when it is the [`source`](Error::source) of another error, or an `anyhow`
/// context.
///
/// ```
/// use std::io::ErrorKind::ConnectionRefused;
///
/// use kinesis_stream::prelude::*;
/// # async fn send(page: &[u8]) -> std::io::Result<()> { Ok(()) }
///
/// async fn notify(page: &Delivery) -> anyhow::Result<()> {
///     if page.payload().is_empty() {
///         return Err(HandlerError::reject("the page has no text").into());
///     }
///     match send(page.payload()).await {
///         Err(error) if error.kind() == ConnectionRefused => Err(HandlerError::unavailable(error).into()),
///         other => Ok(other?),
///     }
/// }
/// ```
#[derive(Debug)]
pub struct HandlerError(ClassifiedError);

/// The source of a [`HandlerError`], which holds its class and reason. It is a separate type because `anyhow` and
/// `#[error(transparent)]` hide the type of an error, but not the type of its source.
#[derive(Debug)]
struct ClassifiedError {
    class: FailureClass,
    reason: BoxedCause,
}

/// How a step handles a call that did not succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureClass {
    /// The delivery is nacked, as a failed attempt, a rejection or an outage.
    Nack(Nack),
    /// The sink is overloaded. The call is retried after at least this delay.
    Overloaded(Duration),
}

/// The first [`HandlerError`] that was formatted during [`classify_by_display`]. A `HandlerError` in the source chain
/// takes precedence over a `HandlerError` that is an `anyhow` context.
enum DisplayCapture {
    Empty,
    /// Only the label, such as "rejected", was formatted, so the error's text does not include this reason.
    LabelOnly(FailureClass, NackReason),
    /// The source of a `HandlerError` was formatted, so the error's text includes the reason.
    Source(FailureClass),
}

thread_local! {
    /// The current capture. `None` outside of [`classify_by_display`].
    static DISPLAY_CAPTURE: Cell<Option<DisplayCapture>> = const { Cell::new(None) };
}

impl HandlerError {
    /// Creates an error that uses an attempt, like an error of any other type.
    #[cfg(feature = "glue")]
    pub(crate) fn failed(reason: impl Into<BoxedCause>) -> Self {
        Self(ClassifiedError { class: FailureClass::Nack(Nack::Retry(None)), reason: reason.into() })
    }

    /// Creates an error that rejects the record: no attempt can succeed, so the record is set aside immediately, as
    /// with [`Delivery::reject`](crate::Delivery::reject).
    ///
    /// Without dead letters, the subscription yields [`AttemptsSpent`](crate::KinesisError::AttemptsSpent) instead, and
    /// the record stays unsettled.
    pub fn reject(reason: impl Into<BoxedCause>) -> Self {
        Self(ClassifiedError { class: FailureClass::Nack(Nack::Reject), reason: reason.into() })
    }

    /// Creates an error that reports that the service is down. No attempt is used and delivery pauses, as with
    /// [`Delivery::unavailable`](crate::Delivery::unavailable).
    pub fn unavailable(reason: impl Into<BoxedCause>) -> Self {
        Self(ClassifiedError { class: FailureClass::Nack(Nack::Unavailable), reason: reason.into() })
    }

    /// Creates an error that reports overload: the service works, but refuses requests above its limit, as with HTTP
    /// status 429. No attempt is used, and the refusal counts neither towards an outage nor against the record.
    ///
    /// The function is called again after a backoff that doubles from 0.1 s to 4 s, with jitter. Meanwhile the item
    /// keeps its slot among the `n` calls and its place in the order of its key, which slows the consumer down to the
    /// service's limit. So do not use this error for a per-tenant limit: that tenant's items would occupy all `n`
    /// slots.
    ///
    /// A `timeout` limits each call, but not the backoff. A close, a hand-over, a seek or a [`Pauser`](crate::Pauser)
    /// ends the backoff within a second, and [`max_age`](crate::KinesisStream::max_age) still applies. A record that is
    /// refused for minutes is reported as a [stall](crate::stats::Stall::Unsettled).
    ///
    /// ```
    /// use kinesis_stream::prelude::*;
    /// # async fn post(quake: &[u8]) -> std::io::Result<u16> { Ok(200) }
    ///
    /// async fn notify(quake: &Delivery) -> anyhow::Result<()> {
    ///     match post(quake.payload()).await? {
    ///         200..300 => Ok(()),
    ///         429 => Err(HandlerError::overloaded("too many requests").into()),
    ///         status => anyhow::bail!("status {status}"),
    ///     }
    /// }
    /// ```
    pub fn overloaded(reason: impl Into<BoxedCause>) -> Self {
        Self(ClassifiedError { class: FailureClass::Overloaded(Duration::ZERO), reason: reason.into() })
    }

    /// Sets the minimum backoff after an [`overloaded`](Self::overloaded) error, such as the delay that a server
    /// requests with the `Retry-After` header. The value is capped at five minutes. This method has no effect on any
    /// other error.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// let error = kinesis_stream::HandlerError::overloaded("too many requests").retry_after(Duration::from_secs(2));
    /// assert!(error.is_overloaded());
    /// ```
    #[must_use]
    pub fn retry_after(mut self, pause: Duration) -> Self {
        if self.is_overloaded() {
            self.0.class = FailureClass::Overloaded(pause);
        }
        self
    }

    /// Returns whether this error was created by [`reject`](Self::reject). This is useful in a unit test of your
    /// function:
    ///
    /// ```
    /// use kinesis_stream::prelude::*;
    ///
    /// fn check(page: &str) -> anyhow::Result<()> {
    ///     if page.is_empty() {
    ///         return Err(HandlerError::reject("the page has no text").into());
    ///     }
    ///     Ok(())
    /// }
    ///
    /// let error = check("").unwrap_err().downcast::<HandlerError>()?;
    /// assert!(error.is_reject() && !error.is_unavailable());
    /// # anyhow::Ok(())
    /// ```
    #[must_use]
    pub fn is_reject(&self) -> bool {
        self.0.class == FailureClass::Nack(Nack::Reject)
    }

    /// Returns whether this error was created by [`unavailable`](Self::unavailable).
    ///
    /// ```
    /// assert!(kinesis_stream::HandlerError::unavailable("connection refused").is_unavailable());
    /// ```
    #[must_use]
    pub fn is_unavailable(&self) -> bool {
        self.0.class == FailureClass::Nack(Nack::Unavailable)
    }

    /// Returns whether this error was created by [`overloaded`](Self::overloaded).
    ///
    /// ```
    /// assert!(kinesis_stream::HandlerError::overloaded("too many requests").is_overloaded());
    /// ```
    #[must_use]
    pub fn is_overloaded(&self) -> bool {
        matches!(self.0.class, FailureClass::Overloaded(_))
    }
}

impl fmt::Display for HandlerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        update_display_capture(|before| match before {
            DisplayCapture::Empty => {
                DisplayCapture::LabelOnly(self.0.class, NackReason::from_message(ErrorChain(&self.0)))
            }
            earlier => earlier,
        });
        f.write_str(match self.0.class {
            FailureClass::Nack(Nack::Reject) => "rejected",
            FailureClass::Nack(Nack::Retry(_)) => "failed",
            FailureClass::Nack(_) => "unavailable",
            FailureClass::Overloaded(_) => "overloaded",
        })
    }
}

impl Error for HandlerError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&self.0)
    }
}

impl fmt::Display for ClassifiedError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        update_display_capture(|before| {
            if let DisplayCapture::Source(_) = before { before } else { DisplayCapture::Source(self.class) }
        });
        fmt::Display::fmt(&self.reason, f)
    }
}

impl Error for ClassifiedError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.reason.source()
    }
}

/// Classifies an error by the [`HandlerError`] in its source chain or `anyhow` context. Any other error is an ordinary
/// failed attempt. Also returns the text of the whole chain as the nack reason.
pub(crate) fn classify_error(error: &(dyn Error + 'static)) -> (FailureClass, NackReason) {
    let chain = || iter::successors(Some(error), |error| (*error).source());
    let classified = chain().find_map(<dyn Error>::downcast_ref::<ClassifiedError>);
    // An `anyhow` context that is a `HandlerError` displays exactly its label. An error that merely quotes a
    // `HandlerError` in a longer message does not inherit its class.
    let is_context =
        |link| matches!(&*NackReason::from_message(link).to_string(), "rejected" | "unavailable" | "overloaded");
    if classified.is_none() && chain().any(is_context) {
        return classify_by_display(ErrorChain(error));
    }
    // Leave out the label of an outermost `HandlerError`, which adds nothing to a dead letter or the log.
    let shown = error.source().filter(|source| source.is::<ClassifiedError>()).unwrap_or(error);
    (
        classified.map_or(FailureClass::Nack(Nack::Retry(None)), |classified| classified.class),
        NackReason::from_message(ErrorChain(shown)),
    )
}

/// Classifies an error that implements only `Display`, by formatting it and capturing any [`HandlerError`] that is
/// formatted along with it. Also returns the error's text as the nack reason.
pub(crate) fn classify_by_display(error: impl fmt::Display) -> (FailureClass, NackReason) {
    let mut text = String::new();
    DISPLAY_CAPTURE.set(Some(DisplayCapture::Empty));
    _ = fmt::write(&mut text, format_args!("{error:#}"));
    match DISPLAY_CAPTURE.take() {
        Some(DisplayCapture::Source(class)) => (class, NackReason::from_message(text)),
        Some(DisplayCapture::LabelOnly(class, reason)) => {
            (class, NackReason::from_message(format_args!("{text}: {reason}")))
        }
        Some(DisplayCapture::Empty) | None => (FailureClass::Nack(Nack::Retry(None)), NackReason::from_message(text)),
    }
}

/// Applies `change` to the thread-local capture if [`classify_by_display`] is running on this thread. Does nothing
/// otherwise. The `Display` implementations of `HandlerError` and its source call this to reveal their failure class
/// when they are wrapped in an error that cannot be downcast.
fn update_display_capture(change: impl FnOnce(DisplayCapture) -> DisplayCapture) {
    _ = DISPLAY_CAPTURE.try_with(|capture| capture.set(capture.take().map(change)));
}

#[cfg(test)]
mod tests {
    use std::io;

    use anyhow::anyhow;

    use super::*;
    use crate::error::function::FunctionError;

    #[derive(Debug, thiserror::Error)]
    enum Own {
        #[error("the lookup failed")]
        Lookup(#[source] io::Error),
        #[error(transparent)]
        Handler(HandlerError),
        #[error("the fallback failed after: {0}")]
        Fallback(HandlerError),
    }

    fn of<Kind>(error: impl FunctionError<Kind>) -> (FailureClass, String) {
        let (meaning, reason) = classify_error(&*error.into_error());
        (meaning, reason.to_string())
    }

    // B9
    #[test]
    fn an_error_of_any_type_gives_its_whole_chain_and_keeps_its_meaning_when_wrapped() {
        let (retry, lookup) = (Nack::Retry(None), || Own::Lookup(io::Error::other("refused")));
        let table = [
            (of("busy"), retry, "busy"),
            (of("rejected"), retry, "rejected"),
            (of(Own::Fallback(HandlerError::reject("empty"))), retry, "the fallback failed after: rejected"),
            (of(anyhow!("no digit").context(HandlerError::reject("price"))), Nack::Reject, "rejected: no digit: price"),
            (of(lookup()), retry, "the lookup failed: refused"),
            (of(Box::<dyn Error>::from(lookup())), retry, "the lookup failed: refused"),
            (of(BoxedCause::from(lookup())), retry, "the lookup failed: refused"),
            (of(anyhow!(lookup()).context("order 7")), retry, "order 7: the lookup failed: refused"),
            (of(HandlerError::reject("empty")), Nack::Reject, "empty"),
            (of(HandlerError::unavailable(lookup())), Nack::Unavailable, "the lookup failed: refused"),
            (of(Own::Handler(HandlerError::reject("empty"))), Nack::Reject, "empty"),
            (of(anyhow!(HandlerError::unavailable("down"))), Nack::Unavailable, "down"),
            (of(anyhow!(HandlerError::reject("empty")).context("order 7")), Nack::Reject, "order 7: rejected: empty"),
        ];
        for (found, nack, reason) in table {
            assert_eq!(found, (FailureClass::Nack(nack), reason.to_owned()));
        }
    }

    // A8, B9
    #[test]
    fn an_error_that_can_only_be_displayed_keeps_its_meaning_and_its_reason() {
        let reject = || HandlerError::reject("empty");
        let down = || HandlerError::unavailable("down");
        let long = "x".repeat(100_000);
        let table: [(&dyn fmt::Display, _, &str); 9] = [
            (&reject(), Nack::Reject, "rejected: empty"),
            (&BoxedCause::from(down()), Nack::Unavailable, "unavailable: down"),
            (&Own::Handler(reject()), Nack::Reject, "rejected: empty"),
            (&anyhow!(reject()).context("order 7"), Nack::Reject, "order 7: rejected: empty"),
            (&anyhow!("refused").context(down()), Nack::Unavailable, "unavailable: refused: down"),
            (&anyhow!(down()).context(reject()), Nack::Unavailable, "rejected: unavailable: down"),
            (&HandlerError::unavailable(reject()), Nack::Unavailable, "unavailable: rejected: empty"),
            (&anyhow!(down()).context(long.clone()), Nack::Unavailable, &format!("{long}: unavailable: down")),
            (&format!("{:#}", reject()), Nack::Retry(None), "rejected"),
        ];
        for (error, nack, reason) in table {
            assert_eq!(classify_by_display(error), (FailureClass::Nack(nack), NackReason::from_message(reason)));
        }
    }

    // B13
    #[test]
    fn only_an_overload_has_the_pause_that_the_server_asks_for() {
        let pause = Duration::from_secs(2);
        let wrapped = anyhow!(HandlerError::overloaded("429").retry_after(pause)).context("order 7");
        assert_eq!(of(wrapped), (FailureClass::Overloaded(pause), "order 7: overloaded: 429".to_owned()));
        assert_eq!(of(HandlerError::reject("empty").retry_after(pause)).0, FailureClass::Nack(Nack::Reject));
    }
}
