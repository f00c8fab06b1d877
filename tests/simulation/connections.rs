//! The pool of HTTP clients on a model of HTTP/2, in which each client has one connection, and of HTTP/1.1 (L3).

use std::{
    convert::Infallible,
    future::pending,
    sync::{Arc, Mutex},
};

use aws_smithy_runtime_api::client::{
    http::{
        HttpClient, HttpConnector, HttpConnectorFuture, HttpConnectorSettings, SharedHttpClient, SharedHttpConnector,
        http_client_fn,
    },
    orchestrator::{HttpRequest, HttpResponse},
    runtime_components::RuntimeComponents,
};
use aws_smithy_types::body::SdkBody;
use bytes::Bytes;
use futures::{FutureExt, StreamExt, future::join_all, stream};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tokio::time::{Duration, Instant, sleep, timeout};

use crate::{
    client::aws::{
        canned::Canned,
        http_clients::{CALL_SILENCE_THRESHOLD, pool::ClientPool},
    },
    simulation::model::harness::{CapturedLogs, millis, seconds},
    util::mutex::lock,
};

#[derive(Debug, Default)]
struct Network {
    /// The calls of each connection, without probes.
    calls: Vec<usize>,
    /// Connections with a lower number are silent.
    silenced: usize,
    /// Each call has a new connection, as over HTTP/1.1, or once hyper has forgotten the one that is in use.
    is_never_shared: bool,
    /// After so many calls, each is throttled at once.
    throttles_after: Option<usize>,
    call_time: Duration,
    /// The body of a call has this many further parts, each after `part_time`.
    parts: usize,
    part_time: Duration,
    probe_time: Duration,
    /// How long a request with a body takes to send. Later requests on its connection wait behind it.
    upload_time: Duration,
}

/// A client, whose first request opens its connection.
#[derive(Clone, Debug)]
struct Connection {
    network: Arc<Mutex<Network>>,
    number: Arc<Mutex<Option<usize>>>,
    busy_until: Arc<Mutex<Instant>>,
}

impl HttpConnector for Connection {
    /// The body arrives 10 ms after the response has begun.
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let mut network = lock(&self.network);
        if network.is_never_shared {
            *lock(&self.number) = None;
        }
        let parts = std::iter::repeat_n(network.part_time, network.parts);
        let number = *lock(&self.number).get_or_insert_with(|| {
            network.calls.push(0);
            network.calls.len() - 1
        });
        let is_probe = request.uri().ends_with('/');
        network.calls[number] += usize::from(!is_probe);
        if !is_probe && network.throttles_after.is_some_and(|calls| network.calls.iter().sum::<usize>() > calls) {
            return HttpConnectorFuture::ready(Ok(HttpResponse::new(400.try_into().unwrap(), SdkBody::empty())));
        }
        let (time, shared) = (if is_probe { network.probe_time } else { network.call_time }, Arc::clone(&self.network));
        let mut busy_until = lock(&self.busy_until);
        if request.body().content_length() > Some(0) {
            *busy_until = Instant::now().max(*busy_until) + network.upload_time;
        }
        let time = time + busy_until.saturating_duration_since(Instant::now());
        let arrival = move |time| {
            let shared = Arc::clone(&shared);
            async move {
                sleep(time).await;
                if number < lock(&shared).silenced {
                    pending::<()>().await;
                }
            }
        };
        HttpConnectorFuture::new(async move {
            arrival(time).await;
            let body = stream::iter([millis(10)].into_iter().chain(parts)).then(arrival);
            let body = body.map(|()| Ok::<_, Infallible>(Frame::data(Bytes::new())));
            Ok(HttpResponse::new(200.try_into().unwrap(), SdkBody::from_body_1_x(StreamBody::new(body))))
        })
    }
}

struct Caller {
    network: Arc<Mutex<Network>>,
    pool: ClientPool,
    components: RuntimeComponents,
}

impl Caller {
    async fn new() -> Self {
        let network = Network { call_time: millis(20), probe_time: millis(20), ..Network::default() };
        let network = Arc::new(Mutex::new(network));
        let shared = Arc::clone(&network);
        let source = move || {
            let busy_until = Arc::new(Mutex::new(Instant::now()));
            let connection = Connection { network: Arc::clone(&shared), number: Arc::default(), busy_until };
            http_client_fn(move |_, _| SharedHttpConnector::new(connection.clone()))
        };
        Self { network, pool: ClientPool::new(source, CALL_SILENCE_THRESHOLD), components: components().await }
    }

    /// Whether a call to this host gets its whole response.
    async fn call_to(&self, host: &str) -> bool {
        self.send(HttpRequest::get(format!("https://{host}/call")).unwrap()).await
    }

    async fn upload(&self) -> bool {
        let mut request = HttpRequest::get("https://localhost/call").unwrap();
        *request.body_mut() = SdkBody::from(vec![0; 900_000]);
        self.send(request).await
    }

    /// Whether a call of this operation of Kinesis gets its whole response.
    async fn call_of(&self, operation: &str) -> bool {
        let mut request = HttpRequest::get("https://localhost/call").unwrap();
        request.headers_mut().insert("x-amz-target", format!("Kinesis_20131202.{operation}"));
        self.send(request).await
    }

    async fn send(&self, request: HttpRequest) -> bool {
        let connector = self.pool.http_connector(&HttpConnectorSettings::default(), &self.components);
        let Ok(response) = connector.call(request).await else { return false };
        response.status().is_success() && response.into_body().collect().await.is_ok()
    }

    async fn call(&self) -> bool {
        self.call_to("localhost").await
    }

    async fn call_until_answered(&self) {
        while !self.call().await {}
    }

    fn silence(&self) {
        let mut network = lock(&self.network);
        network.silenced = network.calls.len();
    }

    fn calls(&self) -> Vec<usize> {
        lock(&self.network).calls.clone()
    }

    /// Starts a call each second, and drops each after its deadline. Returns which of them got a response.
    async fn call_each_second(&self, calls: u64, deadline: Duration) -> Vec<bool> {
        let call = async |at| {
            sleep(seconds(at)).await;
            timeout(deadline, self.call()).await.unwrap_or(false)
        };
        join_all((0..calls).map(call)).await
    }
}

/// What the SDK hands to its HTTP client.
async fn components() -> RuntimeComponents {
    let given = Arc::<Mutex<Option<RuntimeComponents>>>::default();
    let (noted, canned) = (Arc::clone(&given), SharedHttpClient::new(Canned::new([(200, "{}")])));
    let client = http_client_fn(move |settings, components| {
        *lock(&noted) = Some(components.clone());
        canned.http_connector(settings, components)
    });
    let config = Canned::new([]).config().http_client(client).build();
    drop(aws_sdk_kinesis::Client::new(&config).list_streams().send().await);
    lock(&given).take().unwrap()
}

// L3
#[tokio::test(start_paused = true)]
async fn a_call_goes_to_the_first_client_of_its_host_that_has_room() {
    let caller = Caller::new().await;
    join_all((0..9).map(|_| caller.call())).await;
    assert_eq!(caller.calls(), [4, 4, 1]);
    join_all((0..5).map(|_| caller.call())).await;
    caller.call_to("localhost:8443").await;
    assert_eq!(caller.calls(), [8, 5, 1, 1]);
}

// L3
#[tokio::test(start_paused = true)]
async fn calls_with_a_deadline_get_a_new_connection_after_three_seconds_and_the_log_says_why() {
    for deadline in [millis(100), seconds(3), seconds(20)] {
        let (caller, logs) = (Caller::new().await, CapturedLogs::new());
        // Idle connections die too.
        join_all((0..20).map(|_| caller.call())).await;
        caller.silence();
        let answered = caller.call_each_second(30, deadline).await;
        assert_eq!(answered, [vec![false; 3], vec![true; 27]].concat(), "{deadline:?}");
        assert!(
            join_all((0..20).map(|_| timeout(seconds(1), caller.call()))).await.iter().all(|call| *call == Ok(true))
        );
        assert_eq!(logs.with("a connection is dead").len(), 1, "{deadline:?}");
    }
}

// L3
#[tokio::test(start_paused = true)]
async fn calls_that_wait_for_a_response_or_its_body_fail_within_six_seconds_each_time() {
    let caller = Caller::new().await;
    for (calls, dies_after) in [(1, 5), (1, 25), (30, 5), (30, 25), (1, 5)] {
        let began = Instant::now();
        let die = sleep(millis(dies_after)).map(|()| caller.silence());
        tokio::join!(join_all((0..calls).map(|_| caller.call_until_answered())), die);
        assert!((seconds(5)..seconds(6)).contains(&began.elapsed()), "{calls}, {dies_after}: {:?}", began.elapsed());
    }
}

// L3
#[tokio::test(start_paused = true)]
async fn a_slow_service_fails_no_call_and_costs_few_connections() {
    for time in [4, 8, 25] {
        for probe_time in [millis(20), seconds(time)] {
            let (caller, logs) = (Caller::new().await, CapturedLogs::new());
            caller.call().await;
            *lock(&caller.network) =
                Network { calls: vec![1], call_time: seconds(time), probe_time, ..Network::default() };
            for _ in 0..20 {
                assert!(caller.call().await, "{time} s, {probe_time:?}");
            }
            assert!(caller.calls().len() <= 2, "{time} s, {probe_time:?}: {:?}", caller.calls());
            assert_eq!(caller.call_each_second(120, seconds(30)).await, [true; 120], "{time} s, {probe_time:?}");
            let needed = usize::try_from(time).unwrap() / 4 + 1;
            assert!(caller.calls().len() <= needed + 2, "{time} s, {probe_time:?}: {:?}", caller.calls());
            assert_eq!(logs.with("dead"), [""; 0]);
        }
    }
}

// L3
#[tokio::test(start_paused = true)]
async fn calls_that_are_dropped_before_a_slow_service_answers_cost_few_connections() {
    let caller = Caller::new().await;
    *lock(&caller.network) = Network { call_time: seconds(8), probe_time: seconds(8), ..Network::default() };
    assert_eq!(caller.call_each_second(300, seconds(3)).await, [false; 300]);
    assert!(caller.calls().len() <= 6, "{:?}", caller.calls());
}

// L3
#[tokio::test(start_paused = true)]
async fn slow_uploads_are_cut_off_once_at_most() {
    let caller = Caller::new().await;
    lock(&caller.network).upload_time = seconds(20);
    caller.upload().await;
    for _ in 0..20 {
        assert!(caller.upload().await && caller.call().await);
    }
}

// L3
#[tokio::test(start_paused = true)]
async fn an_upload_leaves_a_dead_connection_within_six_seconds() {
    let caller = Caller::new().await;
    caller.upload().await;
    caller.silence();
    assert_eq!(timeout(seconds(6), async { (caller.upload().await, caller.upload().await) }).await, Ok((false, true)));
}

// L3
#[tokio::test(start_paused = true)]
async fn a_service_that_was_slow_and_is_fast_again_does_not_delay_leaving_a_dead_connection() {
    let caller = Caller::new().await;
    for time in [seconds(15), millis(20)] {
        let calls = caller.calls();
        *lock(&caller.network) = Network { calls, call_time: time, probe_time: time, ..Network::default() };
        assert!(caller.call().await);
    }
    caller.silence();
    assert!(timeout(seconds(6), caller.call_until_answered()).await.is_ok());
}

// L3
#[tokio::test(start_paused = true)]
async fn a_read_leaves_a_dead_connection_that_no_probe_can_use_within_ten_seconds_each_time() {
    let (caller, logs) = (Caller::new().await, CapturedLogs::new());
    lock(&caller.network).is_never_shared = true;
    for (operation, dies_after) in [("GetRecords", 5), ("GetRecords", 25), ("GetRecords", 5)] {
        let read = async { while !caller.call_of(operation).await {} };
        let die = sleep(millis(dies_after)).map(|()| caller.silence());
        assert!(tokio::join!(timeout(seconds(9), read), die).0.is_ok(), "{operation}, {dies_after}");
    }
    assert_eq!(logs.with("a connection is dead").len(), 3);
}

// L3
#[tokio::test(start_paused = true)]
async fn an_old_subscription_leaves_a_dead_connection_within_nine_seconds_if_its_server_sends_heartbeats() {
    let caller = Caller::new().await;
    *lock(&caller.network) = Network { is_never_shared: true, parts: 60, part_time: seconds(5), ..Network::default() };
    let die = sleep(seconds(101)).map(|()| caller.silence());
    assert_eq!(tokio::join!(timeout(seconds(109), caller.call_of("SubscribeToShard")), die).0, Ok(false));

    *lock(&caller.network) = Network { is_never_shared: true, parts: 1, part_time: seconds(15), ..Network::default() };
    assert!(caller.call_of("SubscribeToShard").await);
}

// L3
#[tokio::test(start_paused = true)]
async fn a_read_that_is_slow_is_not_cut_off_and_is_repeated_once_a_minute_at_most() {
    for (call_time, parts) in [(seconds(25), 0), (millis(20), 5)] {
        let (caller, logs) = (Caller::new().await, CapturedLogs::new());
        let (probe_time, part_time) = (millis(20), seconds(5));
        *lock(&caller.network) =
            Network { is_never_shared: true, call_time, parts, part_time, probe_time, ..Network::default() };
        for _ in 0..12 {
            assert!(caller.call_of("GetRecords").await, "{call_time:?}");
        }
        assert!(caller.calls().iter().sum::<usize>() <= 12 + 5, "{:?}", caller.calls());
        assert_eq!(logs.with("dead"), [""; 0]);
    }
}

// L3
#[tokio::test(start_paused = true)]
async fn a_slow_read_is_not_cut_off_by_the_throttle_of_its_repetition() {
    let (caller, logs) = (Caller::new().await, CapturedLogs::new());
    *lock(&caller.network) =
        Network { is_never_shared: true, throttles_after: Some(1), call_time: seconds(12), ..Network::default() };
    assert!(caller.call_of("GetRecords").await);
    assert!(caller.calls().iter().sum::<usize>() > 1 && logs.with("dead").is_empty());
}

// L3
#[tokio::test(start_paused = true)]
async fn a_put_on_a_dead_connection_that_no_probe_can_use_is_not_sent_twice() {
    let caller = Caller::new().await;
    lock(&caller.network).is_never_shared = true;
    let die = sleep(millis(5)).map(|()| caller.silence());
    assert!(tokio::join!(timeout(seconds(30), caller.call_of("PutRecords")), die).0.is_err());
    assert_eq!(caller.calls().iter().sum::<usize>(), 1);
}
