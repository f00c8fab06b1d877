//! Lets an upload end with its call (P4).
//!
//! Over HTTP/1.1, hyper sends all that it has taken from a body, even after the call has timed out. A whole body would
//! occupy a slow line, and be stored beside its retry. Of a body in pieces, hyper takes only a few ahead.

use aws_smithy_runtime_api::box_error::BoxError;
use aws_smithy_types::body::SdkBody;
use bytes::Bytes;
use futures::{TryStreamExt, stream};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};

/// The usual size of a frame of HTTP/2. Pieces of 4 KiB cost a publisher up to 17 % more CPU there, and these 2 %.
const PIECE: usize = 16 << 10;

/// The result has no known length, so its request needs the header `Content-Length`.
pub(super) fn in_pieces(body: SdkBody) -> SdkBody {
    let split = |mut rest: Bytes| {
        let pieces = (0..rest.len().div_ceil(PIECE)).map(move |_| rest.split_to(rest.len().min(PIECE)));
        stream::iter(pieces.map(Frame::data).map(Ok::<_, BoxError>))
    };
    SdkBody::from_body_1_x(StreamBody::new(body.into_data_stream().map_ok(split).try_flatten()))
}

#[cfg(all(test, feature = "default-https-client"))]
mod tests {
    use aws_sdk_kinesis::{Client, primitives::Blob};
    use tokio::{io::AsyncReadExt, net::TcpListener, select};

    use crate::aws::{
        canned::Canned,
        http_clients::{CALL_SILENCE, pool::ClientPool},
    };

    // P4
    #[tokio::test]
    async fn an_upload_keeps_its_length_and_ends_with_its_call() {
        // More than the buffers of the sockets hold.
        const BYTES: usize = 10 << 20;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let pool = ClientPool::new(|| aws_smithy_http_client::Builder::new().build_http(), CALL_SILENCE);
        let config = Canned::new([]).config().endpoint_url(format!("http://{}", listener.local_addr().unwrap()));
        let client = Client::new(&config.http_client(pool).build());
        let put = client.put_record().stream_name("orders").partition_key("key").data(Blob::new(vec![7; BYTES]));
        let mut head = [0; 2_048];
        let begun = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            socket.read_exact(&mut head).await.unwrap();
            socket
        };
        let socket = select! {
            answer = Box::pin(put.send()) => panic!("{answer:?}"),
            socket = begun => socket,
        };
        let head = String::from_utf8_lossy(&head);
        assert!(head.contains("content-length: 1398") && !head.contains("chunked"), "{head}");
        let received = socket.take(BYTES as u64).read_to_end(&mut Vec::new()).await.unwrap();
        assert!(received < BYTES);
    }
}
