//! Loads credentials in a background task.
//!
//! **Why.** The SDK loads credentials inside a call attempt, under the attempt's timeout. A load that takes longer, as
//! with single sign-on, a credential process or a slow STS, is cancelled by each attempt and restarted by the next
//! attempt, so it never finishes. Here a load outlives the call that started it, all calls share the load, and a call
//! waits for the load before its own timeout starts.
//!
//! Expiring credentials are refreshed before they expire, while calls continue to use the old credentials.
//!
//! **Outages of the credential source.** While AWS cannot issue new credentials, it may continue to accept existing
//! credentials past their expiry. AWS's own providers mark such credentials as `StaticStabilityEligible`. As in the
//! SDK's cache, they stay in use while loads fail, and the service decides whether to accept them.

use std::{
    error::Error,
    fmt, iter,
    sync::{Arc, Mutex},
    time::UNIX_EPOCH,
};

use aws_config::SdkConfig;
use aws_credential_types::{
    Credentials, StaticStabilityEligible,
    provider::{ProvideCredentials, SharedCredentialsProvider, error::CredentialsError, future},
};
use aws_sdk_kinesis::config::IdentityCache;
use futures::{FutureExt, future::Shared};
use tokio::{
    sync::oneshot,
    time::{Duration, Instant, timeout},
};

use crate::{
    error::chain::root_cause,
    monitoring::status::warnings::{WarningCause, WarningLimiter, log_failure},
    util::{backoff::exponential_backoff, clock, mutex::lock},
};

/// The timeout for one load. It is long because a credential process may prompt a person for input.
const LOAD_TIMEOUT: Duration = Duration::from_mins(2);

/// How long before their expiry credentials are refreshed. Capped at a quarter of their lifetime.
const REFRESH_AHEAD: Duration = Duration::from_mins(5);

/// How long before their expiry credentials stop being used, to allow for request latency and clock skew. Capped at an
/// eighth of their lifetime.
const EXPIRY_MARGIN: Duration = Duration::from_secs(10);

/// The initial backoff after a refresh that failed or did not return longer-lived credentials. It doubles while
/// refreshes fail, up to `MAX_REFRESH_BACKOFF`.
const MIN_REFRESH_BACKOFF: Duration = Duration::from_secs(10);
const MAX_REFRESH_BACKOFF: Duration = Duration::from_mins(1);

/// How long a load error is cached. During that time, calls without usable credentials fail immediately with that
/// error.
const FAILURE_CACHE_TTL: Duration = Duration::from_secs(1);

/// How long credentials stay in use after a load that produced no valid replacement. This covers the next backoff and
/// load, so calls in a busy program never wait. A program that was idle for longer tries the credential source first.
const EXPIRY_EXTENSION: Duration = Duration::from_mins(4);

/// How long a call waits for a load if it can fall back to the expired credentials.
const MAX_WAIT_IF_EXTENSIBLE: Duration = Duration::from_secs(5);

/// The refresh interval for credentials without an expiry time.
const NO_EXPIRY_REFRESH_INTERVAL: Duration = Duration::from_mins(15);

/// The cap on a credential lifetime, so that adding the lifetime to an `Instant` cannot overflow.
const MAX_LIFETIME: Duration = Duration::from_hours(24 * 365);

/// A credentials provider that wraps another provider, caches its credentials and refreshes them in a background task.
/// Clones share the cache and the load in flight.
#[derive(Clone)]
pub(crate) struct BackgroundCredentials(Arc<CredentialsInner>);

struct CredentialsInner {
    provider: SharedCredentialsProvider,
    state: Mutex<LoadState>,
    warnings: WarningLimiter,
}

#[derive(Default)]
struct LoadState {
    current: Option<(Credentials, CredentialsLifetime)>,
    in_flight: Option<SharedCredentialsLoad>,
    /// The error and end time of the last load, if it failed.
    last_failure: Option<(LoadError, Instant)>,
    /// The number of consecutive loads that produced no valid credentials.
    failed_loads: u32,
}

impl LoadState {
    /// Returns the lifetime of the cached credentials if their provider allows them to be used past their expiry.
    fn extensible_lifetime(&mut self) -> Option<&mut CredentialsLifetime> {
        let (credentials, lifetime) = self.current.as_mut()?;
        credentials.get_property::<StaticStabilityEligible>().map(|_| lifetime)
    }

    /// Updates the cache with the result of a load, and schedules the next refresh.
    ///
    /// Returns the result for the calls that waited for the load. After a failed load, that is the cached credentials
    /// if they are still usable, and the error otherwise.
    fn on_load_finished(&mut self, result: CredentialsResult, now: Instant, unix_now: i64) -> CredentialsResult {
        let backoff =
            exponential_backoff(MIN_REFRESH_BACKOFF, MAX_REFRESH_BACKOFF, self.failed_loads.saturating_add(1));
        (self.in_flight, self.last_failure, self.failed_loads) = (None, None, self.failed_loads.saturating_add(1));
        let error = match result {
            Ok(credentials) => {
                let mut lifetime = CredentialsLifetime::new(expiry_millis(&credentials), now, unix_now);
                if lifetime.freshness(now, unix_now) == CredentialsFreshness::Expired {
                    // Either the source has no newer credentials, or this host's clock is ahead.
                    lifetime.extend_to_at_least(EXPIRY_EXTENSION, now, unix_now);
                    lifetime.refresh_at = now + backoff;
                } else {
                    lifetime.refresh_at = lifetime.refresh_at.max(now + MIN_REFRESH_BACKOFF);
                    self.failed_loads = 0;
                }
                self.current = Some((credentials.clone(), lifetime));
                return Ok(credentials);
            }
            Err(error) => error,
        };
        self.last_failure = Some((error.clone(), now));
        if let Some(lifetime) = self.extensible_lifetime().filter(|_| !error.is_unrecoverable()) {
            lifetime.extend_to_at_least(EXPIRY_EXTENSION, now, unix_now);
        }
        let Some((credentials, lifetime)) = &mut self.current else { return Err(error) };
        (lifetime.loaded_at, lifetime.refresh_at) = (now, now + backoff);
        // Without a replacement, drop the safety margin and use the credentials until their actual expiry.
        lifetime.extend_to_at_least(
            expiry_millis(credentials).map_or(Duration::ZERO, |expiry| time_until(expiry, unix_now)),
            now,
            unix_now,
        );
        if lifetime.freshness(now, unix_now) == CredentialsFreshness::Expired {
            Err(error)
        } else {
            Ok(credentials.clone())
        }
    }
}

/// Returns the credentials' expiry time in Unix milliseconds, or `None` if they do not expire.
fn expiry_millis(credentials: &Credentials) -> Option<i64> {
    i64::try_from(credentials.expiry()?.duration_since(UNIX_EPOCH).ok()?.as_millis()).ok()
}

/// Returns the time from `unix_now` until `expiry`, both in Unix milliseconds, clamped to between zero and
/// [`MAX_LIFETIME`].
fn time_until(expiry: i64, unix_now: i64) -> Duration {
    Duration::from_millis(u64::try_from(expiry.saturating_sub(unix_now)).unwrap_or(0)).min(MAX_LIFETIME)
}

type CredentialsResult = Result<Credentials, LoadError>;
type SharedCredentialsLoad = Shared<oneshot::Receiver<CredentialsResult>>;

/// The error of a failed load, shared by all calls that waited for the load.
#[derive(Clone, Debug)]
pub(crate) struct LoadError(Arc<dyn Error + Send + Sync>);

impl LoadError {
    fn new(text: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self(text.into().into())
    }

    /// Returns whether the credential source reported a permanent error, such as an expired login, rather than an
    /// outage.
    fn is_unrecoverable(&self) -> bool {
        let causes = iter::successors(Some::<&(dyn Error + 'static)>(&*self.0), |cause| (*cause).source());
        let mut errors = causes.filter_map(<dyn Error>::downcast_ref::<CredentialsError>);
        errors.any(|error| error.is_non_recoverable() || matches!(error, CredentialsError::SourceExpired(_)))
    }

    /// Returns the underlying error.
    pub(crate) fn into_cause(self) -> Arc<dyn Error + Send + Sync> {
        self.0
    }
}

/// When cached credentials are refreshed and when they expire. Expiry also uses the wall clock, to detect credentials
/// that expired while the host was suspended.
#[derive(Clone, Copy, Debug)]
struct CredentialsLifetime {
    /// When the last load finished, whether or not it succeeded.
    loaded_at: Instant,
    refresh_at: Instant,
    /// When the credentials stop being used, on the monotonic clock and in Unix milliseconds. `None` if they never
    /// expire.
    deadline: Option<(Instant, i64)>,
}

/// Whether cached credentials can be used, and whether they need a refresh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CredentialsFreshness {
    Fresh,
    /// The credentials are still usable, but a background refresh should start.
    RefreshDue,
    /// The credentials are unusable, so calls must wait for a new load.
    Expired,
}

impl CredentialsLifetime {
    /// Computes the refresh time and deadline of credentials that were just loaded. `expiry` is in Unix milliseconds,
    /// or `None` if the credentials do not expire.
    fn new(expiry: Option<i64>, now: Instant, unix_now: i64) -> Self {
        let Some(expiry) = expiry else {
            return Self { loaded_at: now, refresh_at: now + NO_EXPIRY_REFRESH_INTERVAL, deadline: None };
        };
        let remaining = time_until(expiry, unix_now);
        let (ahead, margin) = (REFRESH_AHEAD.min(remaining / 4), EXPIRY_MARGIN.min(remaining / 8));
        let margin_millis = i64::try_from(margin.as_millis()).unwrap_or(0);
        let (refresh_after, ends_after) = (remaining.saturating_sub(ahead), remaining.saturating_sub(margin));
        let deadline = Some((now + ends_after, expiry.saturating_sub(margin_millis)));
        Self { loaded_at: now, refresh_at: now + refresh_after, deadline }
    }

    /// Postpones the deadline if necessary, so that the credentials stay usable for at least `duration`.
    fn extend_to_at_least(&mut self, duration: Duration, now: Instant, unix_now: i64) {
        if let Some((end, unix_end)) = &mut self.deadline {
            *end = (*end).max(now + duration);
            *unix_end = (*unix_end).max(unix_now.saturating_add(i64::try_from(duration.as_millis()).unwrap_or(0)));
        }
    }

    /// Returns whether cached credentials are fresh, due for a background refresh, or no longer usable. The deadline is
    /// checked on both clocks, because the monotonic clock may not advance while the host is suspended.
    fn freshness(&self, now: Instant, unix_now: i64) -> CredentialsFreshness {
        if self.deadline.is_some_and(|(end, unix_end)| now >= end || unix_now >= unix_end) {
            CredentialsFreshness::Expired
        } else if now >= self.refresh_at {
            CredentialsFreshness::RefreshDue
        } else {
            CredentialsFreshness::Fresh
        }
    }
}

/// Returns a copy of `config` that loads its credentials in a background task, together with the new provider. The
/// provider is `None` if `config` has no credentials provider to wrap.
pub(crate) fn with_background_loading(config: &SdkConfig) -> (SdkConfig, Option<BackgroundCredentials>) {
    let Some(provider) = config.credentials_provider() else { return (config.clone(), None) };
    let credentials = BackgroundCredentials::new(provider);
    // `BackgroundCredentials` is already a cache. The SDK's cache on top would serve old credentials after a refresh.
    let builder = config.clone().into_builder().identity_cache(IdentityCache::no_cache());
    let builder = builder.credentials_provider(SharedCredentialsProvider::new(credentials.clone()));
    (builder.build(), Some(credentials))
}

impl BackgroundCredentials {
    fn new(provider: SharedCredentialsProvider) -> Self {
        Self(Arc::new(CredentialsInner { provider, state: Mutex::default(), warnings: WarningLimiter::default() }))
    }

    /// Waits up to `limit` for usable credentials. The load continues in the background after a timeout. Each Kinesis
    /// or DynamoDB call runs this first, so that a slow load does not count towards the call's own timeout.
    ///
    /// If the cached credentials may be used past their expiry, the wait is capped at [`MAX_WAIT_IF_EXTENSIBLE`], and a
    /// timeout extends their lifetime instead of returning an error.
    pub(crate) async fn ready(&self, limit: Duration) -> Result<(), LoadError> {
        let limit =
            if lock(&self.0.state).extensible_lifetime().is_some() { limit.min(MAX_WAIT_IF_EXTENSIBLE) } else { limit };
        if let Ok(result) = timeout(limit, self.get()).await {
            return result.map(drop);
        }
        let mut state = lock(&self.0.state);
        let timeout_error = || LoadError::new(format!("the credentials are still being loaded after {limit:?}"));
        state.extensible_lifetime().ok_or_else(timeout_error)?.extend_to_at_least(
            EXPIRY_EXTENSION,
            Instant::now(),
            clock::unix_millis(),
        );
        Ok(())
    }

    /// Handles the service rejecting the credentials. The next call triggers a refresh, unless the last load finished
    /// less than [`MIN_REFRESH_BACKOFF`] ago.
    pub(crate) fn on_auth_failure(&self) {
        let refused = {
            let Some((credentials, lifetime)) = &mut lock(&self.0.state).current else { return };
            lifetime.refresh_at = lifetime.refresh_at.min(lifetime.loaded_at + MIN_REFRESH_BACKOFF);
            credentials.clone()
        };
        // Without this notification, the `aws login` provider would return the same credentials again.
        if let Some(marker) = refused.get_property::<StaticStabilityEligible>() {
            marker.notify_invalidated(&refused.clone().into());
        }
    }

    /// Returns the cached credentials, starting a background refresh if it is due. If there are no usable credentials,
    /// waits for the shared load, or returns the cached error of a load that just failed.
    async fn get(&self) -> CredentialsResult {
        let load = {
            let state = &mut *lock(&self.0.state);
            // Discard a stale load whose task panicked or was dropped with its runtime.
            state.in_flight.take_if(|load| load.clone().now_or_never().is_some());
            let freshness = |lifetime: &CredentialsLifetime| lifetime.freshness(Instant::now(), clock::unix_millis());
            match &state.current {
                Some((credentials, lifetime)) if freshness(lifetime) != CredentialsFreshness::Expired => {
                    if freshness(lifetime) == CredentialsFreshness::RefreshDue && state.in_flight.is_none() {
                        state.in_flight = Some(self.spawn_load());
                    }
                    return Ok(credentials.clone());
                }
                _ => match &state.last_failure {
                    Some((error, at)) if at.elapsed() < FAILURE_CACHE_TTL => return Err(error.clone()),
                    _ => state.in_flight.get_or_insert_with(|| self.spawn_load()).clone(),
                },
            }
        };
        load.await.unwrap_or_else(|_| Err(LoadError::new("the task that loaded the credentials ended")))
    }

    /// Spawns a task that loads credentials and updates the cache. Returns a shared future for the result.
    fn spawn_load(&self) -> SharedCredentialsLoad {
        let (sender, receiver) = oneshot::channel();
        let inner = Arc::clone(&self.0);
        tokio::spawn(async move {
            let result = match timeout(LOAD_TIMEOUT, inner.provider.provide_credentials()).await {
                Ok(Ok(credentials)) => Ok(credentials),
                Ok(Err(error)) => Err(LoadError(Arc::new(error))),
                Err(_) => Err(LoadError(Arc::new(CredentialsError::provider_timed_out(LOAD_TIMEOUT)))),
            };
            if let Err(error) = &result {
                let message = "the credentials could not be loaded";
                let severity =
                    inner.warnings.severity(WarningCause::for_message(message).with_reason(&root_cause(error)));
                log_failure!(severity, error = %error, cause = %error.0, "{message}");
            }
            inner.warnings.log_repeats(None);
            let result = lock(&inner.state).on_load_finished(result, Instant::now(), clock::unix_millis());
            // Sending fails if no call is waiting for the result, which is harmless.
            let _ = sender.send(result);
        });
        receiver.shared()
    }
}

impl ProvideCredentials for BackgroundCredentials {
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        future::ProvideCredentials::new(self.get().map(|result| result.map_err(CredentialsError::provider_error)))
    }
}

impl fmt::Debug for BackgroundCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("BackgroundCredentials").field(&self.0.provider).finish()
    }
}

impl fmt::Display for LoadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("no credentials")
    }
}

impl Error for LoadError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&*self.0)
    }
}

#[cfg(test)]
mod tests {
    use aws_config::{retry::RetryConfig, timeout::TimeoutConfig};
    use kinesis_stream_testing::ScriptedCredentials;
    use tokio::time::sleep;

    use super::*;
    use crate::{
        client::{
            aws::canned::Canned,
            kinesis::{ListingCursor, SdkService, Service},
        },
        config::wire_format::WireFormat,
        error::{chain::ErrorChain, service::FailureKind},
    };

    fn seconds(seconds: f64) -> Duration {
        Duration::from_secs_f64(seconds)
    }

    /// Kinesis with these credentials, where one attempt may take a second.
    fn service(provider: &ScriptedCredentials, answers: usize) -> SdkService {
        let canned = Canned::new(vec![(200, "{}"); answers]);
        let timeouts = TimeoutConfig::builder().operation_attempt_timeout(seconds(1.0)).build();
        let provider = SharedCredentialsProvider::new(provider.clone());
        let config = canned.config().credentials_provider(provider).timeout_config(timeouts);
        SdkService::new(&config.retry_config(RetryConfig::disabled()).build(), WireFormat::Json)
    }

    // L3
    #[test]
    fn credentials_are_refreshed_ahead_of_their_end_and_not_used_after_it() {
        let (now, hour, minute) = (Instant::now(), 3_600_000, 60_000);
        // Life in milliseconds, time passed on the monotonic clock and on the wall clock, and what is needed.
        let table = [
            (Some(hour), 0, 0, CredentialsFreshness::Fresh),
            (Some(hour), 55 * minute - 1, 55 * minute - 1, CredentialsFreshness::Fresh),
            (Some(hour), 55 * minute, 55 * minute, CredentialsFreshness::RefreshDue),
            (Some(hour), hour - 10_001, hour - 10_001, CredentialsFreshness::RefreshDue),
            (Some(hour), hour - 10_000, hour - 10_000, CredentialsFreshness::Expired),
            // The host was suspended, and its monotonic clock stood still.
            (Some(hour), 0, hour - 10_000, CredentialsFreshness::Expired),
            // Its wall clock was set back.
            (Some(hour), hour, 0, CredentialsFreshness::Expired),
            (Some(8_000), 5_999, 5_999, CredentialsFreshness::Fresh),
            (Some(8_000), 6_000, 6_000, CredentialsFreshness::RefreshDue),
            (Some(8_000), 7_000, 7_000, CredentialsFreshness::Expired),
            (Some(-5), 0, 0, CredentialsFreshness::Expired),
            (Some(i64::MAX), hour, hour, CredentialsFreshness::Fresh),
            (None, 15 * minute - 1, 15 * minute - 1, CredentialsFreshness::Fresh),
            (None, hour * 1_000, hour * 1_000, CredentialsFreshness::RefreshDue),
        ];
        for (life, passed, unix_passed, need) in table {
            let lifetime = CredentialsLifetime::new(life, now, 0);
            let later = now + Duration::from_millis(u64::try_from(passed).unwrap());
            assert_eq!(lifetime.freshness(later, unix_passed), need, "{life:?} after {passed}");
        }
    }

    // L3
    #[tokio::test(start_paused = true)]
    async fn credentials_that_the_service_refuses_are_loaded_again() {
        let provider = ScriptedCredentials::new();
        let answers = [(400, r#"{"__type":"ExpiredTokenException","message":"no"}"#), (200, "{}"), (200, "{}")];
        let config =
            Canned::new(answers).config().credentials_provider(SharedCredentialsProvider::new(provider.clone()));
        let service = SdkService::new(&config.retry_config(RetryConfig::disabled()).build(), WireFormat::Json);
        let refused = service.list(ListingCursor::Stream("s")).await.unwrap_err();
        assert_eq!((refused.kind(), provider.loads()), (FailureKind::Credentials, 1));
        sleep(seconds(10.0)).await;
        for _ in 0..2 {
            service.list(ListingCursor::Stream("s")).await.unwrap();
            sleep(seconds(1.0)).await;
        }
        assert_eq!(provider.loads(), 2);
    }

    // L3
    #[tokio::test(start_paused = true)]
    async fn a_load_that_takes_longer_than_an_attempt_is_begun_once_and_finished() {
        for takes in [1.1, 3.5] {
            let provider = ScriptedCredentials::new().delay(seconds(takes));
            let (service, start) = (service(&provider, 2), Instant::now());
            service.list(ListingCursor::Stream("s")).await.unwrap();
            assert_eq!(start.elapsed().as_millis(), seconds(takes).as_millis());
            service.list(ListingCursor::Stream("s")).await.unwrap();
            assert_eq!(provider.loads(), 1);
        }
    }

    // L3
    #[tokio::test(start_paused = true)]
    async fn a_load_survives_the_calls_that_wait_for_it() {
        let provider = ScriptedCredentials::new().delay(seconds(3.5));
        let (service, start) = (service(&provider, 4), Instant::now());
        for _ in 0..3 {
            timeout(seconds(1.0), service.list(ListingCursor::Stream("s"))).await.unwrap_err();
        }
        service.list(ListingCursor::Stream("s")).await.unwrap();
        assert_eq!((start.elapsed().as_millis(), provider.loads()), (3_500, 1));
    }

    // L3
    #[tokio::test(start_paused = true)]
    async fn a_failed_load_is_a_failure_that_says_so_and_a_call_a_second_later_loads_again() {
        let provider = ScriptedCredentials::new().delay(seconds(1.5)).fail_first(2);
        let service = service(&provider, 1);
        for _ in 0..2 {
            let failed = service.list(ListingCursor::Stream("s")).await.unwrap_err();
            assert_eq!(failed.kind(), FailureKind::Credentials);
            let text = ErrorChain(&failed).to_string();
            assert!(text.starts_with("kinesis:ListShards failed in us-east-1: no credentials: "), "{text}");
            assert!(text.ends_with("the login has expired"), "{text}");
            service.list(ListingCursor::Stream("s")).await.unwrap_err();
            sleep(FAILURE_CACHE_TTL).await;
        }
        service.list(ListingCursor::Stream("s")).await.unwrap();
        assert_eq!(provider.loads(), 3);
    }

    // L3
    #[tokio::test(start_paused = true)]
    async fn a_load_that_hangs_is_named_and_begun_again_after_two_minutes() {
        let provider = ScriptedCredentials::new().delay(seconds(100_000.0));
        let credentials = BackgroundCredentials::new(SharedCredentialsProvider::new(provider.clone()));
        let late = credentials.ready(seconds(60.0)).await.unwrap_err();
        assert_eq!(ErrorChain(&late).to_string(), "no credentials: the credentials are still being loaded after 60s");
        let text = ErrorChain(&credentials.ready(seconds(90.0)).await.unwrap_err()).to_string();
        assert!(text.contains("120"), "{text}");
        assert_eq!(provider.loads(), 1);
        sleep(FAILURE_CACHE_TTL).await;
        credentials.ready(seconds(1.0)).await.unwrap_err();
        assert_eq!(provider.loads(), 2);
    }

    fn hour_long(unix_now: i64) -> Credentials {
        let expiry = UNIX_EPOCH + Duration::from_millis(unix_now.try_into().unwrap()) + Duration::from_hours(1);
        Credentials::new("key", "secret", None, Some(expiry), "test")
    }

    // L3
    #[test]
    fn after_a_failed_load_credentials_are_used_until_their_end_and_marked_ones_through_an_outage() {
        type Failure = fn(&'static str) -> CredentialsError;
        // Whether they are marked, the failure, the second in which it comes, and whether they are used.
        let table: [(bool, Failure, u32, bool); 7] = [
            (false, CredentialsError::provider_error, 3_599, true),
            (false, CredentialsError::provider_error, 3_600, false),
            (true, CredentialsError::provider_error, 3_600, true),
            (true, CredentialsError::not_loaded, 90_000, true),
            (true, CredentialsError::source_expired, 3_599, true),
            (true, CredentialsError::source_expired, 3_600, false),
            (true, CredentialsError::non_recoverable, 3_600, false),
        ];
        for (is_marked, failure, second, is_used) in table {
            let (mut state, mut credentials, start) = (LoadState::default(), hour_long(0), Instant::now());
            if is_marked {
                credentials.set_property(StaticStabilityEligible::default());
            }
            state.on_load_finished(Ok(credentials), start, 0).unwrap();
            // A chain wraps the error of its link.
            let error = LoadError::new(CredentialsError::provider_error(failure("no")));
            let loaded = state.on_load_finished(Err(error), start + seconds(second.into()), i64::from(second) * 1_000);
            assert_eq!(loaded.is_ok(), is_used, "{is_marked}, {:?} after {second} s", failure(""));
        }
    }

    // L3
    #[tokio::test(start_paused = true)]
    async fn an_outage_of_the_source_stops_no_call_and_costs_a_load_a_minute() {
        let provider = ScriptedCredentials::new().expire_after(seconds(60.0)).statically_stable().fail_after(1);
        let (service, start) = (service(&provider, 360), Instant::now());
        for _ in 0..360 {
            service.list(ListingCursor::Stream("s")).await.unwrap();
            sleep(seconds(10.0)).await;
        }
        assert_eq!(start.elapsed().as_secs(), 3_600);
        assert!((50..=63).contains(&provider.loads()), "{}", provider.loads());
    }

    // L3
    #[tokio::test(start_paused = true)]
    async fn a_source_that_hangs_after_the_end_keeps_one_call_waiting() {
        let provider = ScriptedCredentials::new().delay(seconds(100_000.0));
        let credentials = BackgroundCredentials::new(SharedCredentialsProvider::new(provider));
        let (mut old, refusals) = (hour_long(clock::unix_millis()), Arc::new(Mutex::new(0)));
        let counted = Arc::clone(&refusals);
        old.set_property(StaticStabilityEligible::with_invalidation_hook(move |_| *lock(&counted) += 1));
        lock(&credentials.0.state).on_load_finished(Ok(old), Instant::now(), clock::unix_millis()).unwrap();
        sleep(seconds(7_200.0)).await;
        let start = Instant::now();
        for _ in 0..100 {
            credentials.ready(seconds(30.0)).await.unwrap();
            credentials.provide_credentials().await.unwrap();
            sleep(seconds(10.0)).await;
        }
        assert_eq!(start.elapsed().as_secs(), 1_005);
        credentials.on_auth_failure();
        assert_eq!(*lock(&refusals), 1, "the provider learns of a refusal");
    }

    // L3
    #[tokio::test(start_paused = true)]
    async fn a_refresh_keeps_no_call_waiting() {
        let provider = ScriptedCredentials::new().delay(seconds(1.5)).expire_after(seconds(3_600.0));
        let service = service(&provider, 100);
        service.list(ListingCursor::Stream("s")).await.unwrap();
        sleep(seconds(3_400.0)).await;
        for second in 0..4 {
            let start = Instant::now();
            service.list(ListingCursor::Stream("s")).await.unwrap();
            assert_eq!(start.elapsed(), Duration::ZERO, "after {second} s");
            sleep(seconds(1.0)).await;
        }
        assert_eq!(provider.loads(), 2);
    }

    // L3
    #[tokio::test(start_paused = true)]
    async fn calls_at_the_same_time_share_one_load() {
        let provider = ScriptedCredentials::new().delay(seconds(2.0));
        let service = service(&provider, 10);
        let calls = (0..10).map(|_| service.list(ListingCursor::Stream("s")));
        futures::future::try_join_all(calls).await.unwrap();
        assert_eq!(provider.loads(), 1);
    }

    // L3
    #[tokio::test(start_paused = true)]
    async fn credentials_are_refreshed_also_after_a_refresh_that_panicked() {
        let provider = ScriptedCredentials::new().panic_at(2);
        let service = service(&provider, 10);
        for _ in 0..3 {
            service.list(ListingCursor::Stream("s")).await.unwrap();
            sleep(NO_EXPIRY_REFRESH_INTERVAL).await;
        }
        assert_eq!(provider.loads(), 3);
    }
}
