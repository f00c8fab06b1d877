//! The stream identifiers of a multi-stream KCL application.

use std::fmt;

use crate::{
    config::{limits::check_stream_name, stream_arn::StreamArn},
    error::{
        KinesisError,
        service::{StoreError, StoreErrorKind},
    },
};

/// A KCL `StreamIdentifier`, in the form `account:stream:created`.
///
/// `created` is the number that the application passed to the KCL as the stream's creation time, in seconds. The KCL
/// does not validate this number, so it cannot be derived from the stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KclStream {
    text: String,
    account: String,
    name: String,
}

impl KclStream {
    /// Parses a `StreamIdentifier` of the form `account:stream:created`.
    pub(super) fn parse(text: &str) -> Result<Self, KinesisError> {
        let parts: Vec<&str> = text.split(':').collect();
        let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        match parts[..] {
            [account, name, created]
                if account.len() == 12
                    && is_number(account)
                    && is_number(created)
                    && check_stream_name(name).is_ok() =>
            {
                Ok(Self { text: text.to_owned(), account: account.to_owned(), name: name.to_owned() })
            }
            _ => {
                let problem = format!("<account>:<stream>:<created> is needed, as the KCL has it; given: {text:?}");
                Err(KinesisError::invalid("kcl_streams", problem))
            }
        }
    }

    pub(super) fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the entry of `streams` that matches `stream`, a name or an ARN. Fails if no entry or several entries
    /// match.
    pub(super) fn find<'a>(streams: &'a [Self], stream: &str) -> Result<&'a Self, StoreError> {
        let arn = StreamArn::parse(stream);
        let is_match = |known: &&Self| match arn {
            Some(arn) => (&*known.account, &*known.name) == (arn.account, arn.name),
            None => known.name == stream,
        };
        let found: Vec<_> = streams.iter().filter(is_match).collect();
        let problem = match found[..] {
            [found] => return Ok(found),
            [] => "has no stream".to_owned(),
            _ => format!("has {} streams of this name, so the ARN is needed:", found.len()),
        };
        let known: Vec<_> = streams.iter().map(Self::as_str).collect();
        let problem = format!("kcl_streams {problem} {stream:?}; given: {}", known.join(", "));
        Err(StoreError::new(problem).with_kind(StoreErrorKind::Unusable))
    }
}

impl fmt::Display for KclStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_form_of_the_kcl_is_taken() {
        KclStream::parse("123456789012:orders.v2:1700000000").unwrap();
        for text in ["", "orders", "123456789012:orders", "12:orders:1", "123456789012:a b:1", "123456789012:orders:x"]
        {
            let refused = KclStream::parse(text).unwrap_err().to_string();
            assert!(
                refused.starts_with("invalid kcl_streams: ") && refused.ends_with(&format!("{text:?}")),
                "{refused}"
            );
        }
    }
}
