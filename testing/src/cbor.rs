//! CBOR, as the AWS SDK for Java speaks it with Kinesis, translated from and to JSON.
//!
//! The layers of the emulator understand JSON only. This one is outside of them all: it turns a request in CBOR into
//! JSON, and the response back into CBOR. So a client in CBOR meets the same faults and corrections, and the responses
//! have the types that the service sends:
//!
//! | | JSON | CBOR |
//! |---|---|---|
//! | data | base64 | byte string |
//! | time | seconds, with a fraction | milliseconds, an integer under tag 1 |
//! | maps and lists | | without a length |

use std::{convert::Infallible, time::Duration};

use aws_smithy_types::base64;
use axum::{
    body::{Body, to_bytes},
    extract::Request,
    http::{HeaderMap, HeaderValue, StatusCode, header},
    middleware::Next,
    response::{IntoResponse, Response},
};
use minicbor::{
    Decoder, Encoder,
    data::{IanaTag, Type},
    decode::Error,
    encode,
};
use serde_json::{Map, Value};

use crate::wire::{BODY_LIMIT, EVENT_STREAM, JSON, RawBody};

/// The content type of both directions.
pub const CONTENT_TYPE: &str = "application/x-amz-cbor-1.1";
const CBOR: HeaderValue = HeaderValue::from_static(CONTENT_TYPE);

/// Whether the body under these headers is CBOR.
#[must_use]
pub fn is_cbor(headers: &HeaderMap) -> bool {
    headers.get(header::CONTENT_TYPE) == Some(&CBOR)
}

/// Marks a request that came in CBOR.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Translated;

/// The middleware.
pub(crate) async fn layer(request: Request, next: Next) -> Response {
    if is_cbor(request.headers()) {
        translated(request, next).await.unwrap_or_else(IntoResponse::into_response)
    } else {
        next.run(request).await
    }
}

async fn translated(request: Request, next: Next) -> Result<Response, StatusCode> {
    let (mut head, body) = request.into_parts();
    let body = to_bytes(body, BODY_LIMIT).await.map_err(|_| StatusCode::PAYLOAD_TOO_LARGE)?;
    let json = to_json(&body).map_err(|_| StatusCode::BAD_REQUEST)?;
    rename(&mut head.headers, JSON);
    head.extensions.insert(Translated);
    let response = next.run(Request::from_parts(head, Body::from(json.to_string()))).await;

    // Events come one by one, and are in CBOR already.
    if response.headers().get(header::CONTENT_TYPE) == Some(&EVENT_STREAM) {
        return Ok(response);
    }
    let (mut head, body) = response.into_parts();
    if head.extensions.get::<RawBody>().is_some() {
        rename(&mut head.headers, CBOR);
        return Ok(Response::from_parts(head, body));
    }
    let body = to_bytes(body, usize::MAX).await.map_err(|_| StatusCode::BAD_GATEWAY)?;
    let Ok(json) = serde_json::from_slice(&body) else {
        return Ok(Response::from_parts(head, Body::from(body)));
    };
    rename(&mut head.headers, CBOR);
    Ok(Response::from_parts(head, Body::from(from_json(&json))))
}

fn rename(headers: &mut HeaderMap, content: HeaderValue) {
    headers.remove(header::CONTENT_LENGTH);
    headers.insert(header::CONTENT_TYPE, content);
}

/// The JSON form of a body.
///
/// # Errors
/// The body is not CBOR.
pub fn to_json(body: &[u8]) -> Result<Value, Error> {
    value(&mut Decoder::new(body))
}

fn value(d: &mut Decoder<'_>) -> Result<Value, Error> {
    Ok(match d.datatype()? {
        Type::Null | Type::Undefined => {
            d.skip()?;
            Value::Null
        }
        Type::Bool => d.bool()?.into(),
        Type::F32 | Type::F64 => d.f64()?.into(),
        Type::String | Type::StringIndef => d.str_iter()?.collect::<Result<String, _>>()?.into(),
        Type::Bytes | Type::BytesIndef => {
            base64::encode(d.bytes_iter()?.collect::<Result<Vec<_>, _>>()?.concat()).into()
        }
        // A time.
        Type::Tag => {
            d.tag()?;
            Duration::from_millis(d.u64()?).as_secs_f64().into()
        }
        Type::Array | Type::ArrayIndef => items(d)?.into(),
        Type::Map | Type::MapIndef => members(d)?.into(),
        _ => d.i64()?.into(),
    })
}

fn items(d: &mut Decoder<'_>) -> Result<Vec<Value>, Error> {
    let (mut left, mut items) = (d.array()?, Vec::new());
    while has_next(d, &mut left)? {
        items.push(value(d)?);
    }
    Ok(items)
}

fn members(d: &mut Decoder<'_>) -> Result<Map<String, Value>, Error> {
    let (mut left, mut members) = (d.map()?, Map::new());
    while has_next(d, &mut left)? {
        members.insert(d.str()?.to_owned(), value(d)?);
    }
    Ok(members)
}

fn has_next(d: &mut Decoder<'_>, left: &mut Option<u64>) -> Result<bool, Error> {
    if left.is_none() && d.datatype()? == Type::Break {
        d.set_position(d.position() + 1);
        return Ok(false);
    }
    let is_more = *left != Some(0);
    *left = left.map(|left| left.saturating_sub(1));
    Ok(is_more)
}

/// The CBOR form of a response.
///
/// # Panics
/// Never: writing to memory does not fail.
#[must_use]
pub fn from_json(body: &Value) -> Vec<u8> {
    let mut e = Encoder::new(Vec::new());
    write(&mut e, "", body).expect("memory takes everything");
    e.into_writer()
}

/// Writes a member with this name.
fn write(e: &mut Encoder<Vec<u8>>, name: &str, value: &Value) -> Result<(), encode::Error<Infallible>> {
    match value {
        Value::Null => e.null()?,
        Value::Bool(value) => e.bool(*value)?,
        Value::Number(time) if name.ends_with("Timestamp") => {
            let time = Duration::try_from_secs_f64(time.as_f64().unwrap_or_default()).unwrap_or_default();
            // A double holds today's milliseconds to about a quarter of a microsecond: round, do not truncate.
            let millis = (time.as_micros() + 500) / 1000;
            e.tag(IanaTag::Timestamp)?.u64(u64::try_from(millis).unwrap_or_default())?
        }
        Value::Number(number) => e.i64(number.as_i64().unwrap_or_default())?,
        Value::String(data) if name == "Data" => e.bytes(&base64::decode(data).unwrap_or_default())?,
        Value::String(text) => e.str(text)?,
        Value::Array(items) => {
            e.begin_array()?;
            items.iter().try_for_each(|item| write(e, "", item))?;
            e.end()?
        }
        Value::Object(members) => {
            e.begin_map()?;
            members.iter().try_for_each(|(name, member)| {
                e.str(name)?;
                write(e, name, member)
            })?;
            e.end()?
        }
    };
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_response_has_the_types_of_the_service() {
        let page = json!({ "Records": [{ "ApproximateArrivalTimestamp": 1_787_036_486.712, "Data": "YWJj" }] });
        let bytes = b"\xbf\x67Records\x9f\xbf\x78\x1bApproximateArrivalTimestamp\xc1\x1b\0\0\x01\xa0\x13\xac\xcc\x38\
            \x64Data\x43abc\xff\xff\xff";
        assert_eq!(from_json(&page), bytes);
        assert_eq!(to_json(bytes).unwrap(), page);
    }

    #[test]
    fn a_request_with_lengths_is_read() {
        let bytes = b"\xa2\x65Limit\x19\x03\xe8\x67Records\x81\xa1\x64Data\x43abc";
        assert_eq!(to_json(bytes).unwrap(), json!({ "Limit": 1000, "Records": [{ "Data": "YWJj" }] }));
        assert!(to_json(&bytes[..9]).is_err());
    }
}
