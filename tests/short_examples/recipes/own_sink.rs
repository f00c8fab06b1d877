use std::pin::pin;

use kinesis_stream::prelude::*;
use tokio::io::{AsyncWrite, AsyncWriteExt};

async fn copy(quakes: Subscription, output: impl AsyncWrite + Unpin) -> anyhow::Result<()> {
    let mut sink = pin!(sink::unfold(output, async |mut output, quake: Delivery| {
        let written = async {
            output.write_all(quake.payload()).await?;
            output.flush().await
        };
        if let Err(error) = written.await {
            quake.nack_because(&error);
            return Err(error.into());
        }
        quake.ack();
        anyhow::Ok(output)
    }));
    quakes.err_into().forward(&mut sink).await
}
