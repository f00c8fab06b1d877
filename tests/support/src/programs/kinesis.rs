//! The options that select a stream.

use std::ffi::OsString;

use kinesis_stream::KinesisBroker;

use crate::Emulator;

/// `--stream`, `--endpoint` and `--region`.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Kinesis {
    /// The name of the stream [default: earthquakes]
    #[arg(long, value_name = "NAME")]
    pub stream: Option<String>,
    /// The endpoint of Kinesis, if not that of AWS; a plain http:// endpoint gets test credentials
    #[arg(long, value_name = "URL")]
    pub endpoint: Option<String>,
    /// The AWS region
    #[arg(long, value_name = "REGION")]
    pub region: Option<String>,
}

impl Kinesis {
    /// The name of the stream.
    #[must_use]
    pub fn stream(&self) -> &str {
        self.stream.as_deref().unwrap_or("earthquakes")
    }

    /// Unless an option selects a Kinesis: starts an emulator that has the stream with four shards, and selects that.
    /// It runs until it is dropped.
    pub async fn emulate(&mut self) -> Option<Emulator> {
        if self.stream.is_some() || self.endpoint.is_some() || self.region.is_some() {
            return None;
        }
        let emulator = Emulator::start();
        emulator.create_stream(self.stream(), 4).await;
        self.endpoint = Some(emulator.endpoint());
        Some(emulator)
    }

    /// Region and credentials come from the environment and the profile, except for a local endpoint.
    pub fn broker(&self) -> KinesisBroker {
        let broker = match &self.endpoint {
            Some(url) if url.starts_with("http://") => KinesisBroker::new().endpoint(url).test_credentials(),
            Some(url) => KinesisBroker::new().endpoint(url),
            None => KinesisBroker::new(),
        };
        match &self.region {
            Some(region) => broker.region(region),
            None => broker,
        }
    }

    /// The same options for a child process, followed by `more`.
    pub fn arguments(&self, more: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
        let options = [
            ("stream", Some(self.stream())),
            ("endpoint", self.endpoint.as_deref()),
            ("region", self.region.as_deref()),
        ];
        let given = options.into_iter().filter_map(|(name, value)| Some(format!("--{name}={}", value?).into()));
        given.chain(more).collect()
    }
}
