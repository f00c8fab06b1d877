//! The least that a call in CBOR costs: the SDK signs and sends a body that is written in place, and parses nothing.

use std::{
    mem,
    sync::{Arc, Mutex, PoisonError},
};

use aws_sdk_kinesis::config::{
    ConfigBag, Intercept, RuntimeComponents,
    interceptors::{BeforeDeserializationInterceptorContextMut, BeforeTransmitInterceptorContextMut},
};
use aws_smithy_types::{body::SdkBody, byte_stream::ByteStream};
use bytes::Bytes;
use minicbor::{Decoder, data::Type};

use crate::cost::Result;

/// The interceptor of one call. It holds the body of the request, and then that of the response.
#[derive(Clone, Debug)]
pub(crate) struct InCbor(Arc<Mutex<SdkBody>>);

impl InCbor {
    pub(crate) fn new(request: Vec<u8>) -> Self {
        Self(Arc::new(Mutex::new(request.into())))
    }

    pub(crate) async fn response(self) -> Result<Bytes> {
        Ok(ByteStream::new(self.exchange(SdkBody::empty())).collect().await?.into_bytes())
    }

    fn exchange(&self, body: SdkBody) -> SdkBody {
        mem::replace(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner), body)
    }
}

impl Intercept for InCbor {
    fn name(&self) -> &'static str {
        "InCbor"
    }

    fn modify_before_retry_loop(
        &self,
        context: &mut BeforeTransmitInterceptorContextMut<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<()> {
        let (request, body) = (context.request_mut(), self.exchange(SdkBody::empty()));
        request.headers_mut().insert("content-type", "application/x-amz-cbor-1.1");
        request.headers_mut().insert("content-length", body.content_length().unwrap_or_default().to_string());
        *request.body_mut() = body;
        Ok(())
    }

    fn modify_before_deserialization(
        &self,
        context: &mut BeforeDeserializationInterceptorContextMut<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<()> {
        self.exchange(mem::replace(context.response_mut().body_mut(), SdkBody::from("{}")));
        Ok(())
    }
}

/// Calls `item` for each item of a list or a map with this length, or up to its end mark.
pub(crate) fn each<'b>(
    mut left: Option<u64>,
    d: &mut Decoder<'b>,
    mut item: impl FnMut(&mut Decoder<'b>) -> Result<()>,
) -> Result<()> {
    while left != Some(0) {
        if left.is_none() && d.datatype()? == Type::Break {
            d.set_position(d.position() + 1);
            break;
        }
        item(d)?;
        left = left.map(|left| left - 1);
    }
    Ok(())
}

/// Calls `member` for each member of a map, which must read or skip the value.
pub(crate) fn members<'b>(
    d: &mut Decoder<'b>,
    mut member: impl FnMut(&mut Decoder<'b>, &str) -> Result<()>,
) -> Result<()> {
    each(d.map()?, d, |d| {
        let name = d.str()?;
        member(d, name)
    })
}
