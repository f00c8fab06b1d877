//! Decodes JSON payloads (feature `json`).

use bytes::Bytes;
use serde::de::DeserializeOwned;

use crate::{
    delivery::{Delivery, TryMapError},
    payload::json_text::parse_single_value,
};

impl Delivery {
    /// Decodes the payload as JSON. Requires the `json` feature.
    ///
    /// You still have to settle the returned delivery. A redelivery has the original payload. A byte order mark is
    /// skipped.
    ///
    /// ```
    /// # use kinesis_stream::prelude::*;
    /// # async fn insert(_: &Quake) -> Result<(), KinesisError> { Ok(()) }
    /// #[derive(serde::Deserialize)]
    /// struct Quake {
    ///     magnitude: f64,
    /// }
    ///
    /// async fn work(delivery: Delivery) -> Result<(), KinesisError> {
    ///     let quake = match delivery.json::<Quake>() {
    ///         Ok(quake) => quake,
    ///         // A poison record: another attempt would not help.
    ///         Err(malformed) => return Ok(malformed.reject()),
    ///     };
    ///     insert(quake.payload()).await?;
    ///     quake.ack();
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the decoder's error together with the unchanged delivery. If the payload is compressed, is not UTF-8, or
    /// contains several values, the error says so. See [`payload`](crate::payload) for more decoders.
    pub fn json<T: DeserializeOwned>(self) -> Result<Delivery<T>, TryMapError<Bytes, serde_json::Error>> {
        self.try_map(|payload| parse_single_value(payload))
    }
}
