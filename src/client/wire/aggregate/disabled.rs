//! A stub that replaces the encoder if the `kpl` feature is disabled. It reports a size above every limit, so no
//! aggregate is ever built.

use std::marker::PhantomData;

use bytes::Bytes;

#[derive(Clone, Copy, Debug)]
pub(crate) struct NoAggregates<'a>(PhantomData<&'a [u8]>);

#[expect(clippy::unused_self, reason = "it has the signatures of `AggregateFormat`")]
impl<'a> NoAggregates<'a> {
    pub(crate) fn new(_: &'a [u8], _: Option<u128>) -> Self {
        Self(PhantomData)
    }

    pub(crate) fn empty_size(self) -> usize {
        usize::MAX / 2
    }

    pub(crate) fn record_size(self, _: usize) -> usize {
        0
    }

    pub(crate) fn max_added_size(self, _: impl Iterator<Item = usize>) -> usize {
        0
    }

    pub(crate) fn encode_all<'d>(_: impl Iterator<Item = (Self, impl Iterator<Item = &'d [u8]>)>, _: usize) -> Bytes {
        unreachable!("no aggregate is built")
    }
}
