//! Trouble that a test causes for a copy of a program of the README, by files in its working directory.

use tokio::{
    sync::Semaphore,
    time::{Duration, sleep},
};

static POOL: Semaphore = Semaphore::const_new(10);

/// Hangs if the file `SUBJECT-hangs` exists, and fails with this reason if `SUBJECT-fails` does. With `SUBJECT-pools`,
/// the call needs one of ten connections for two round trips. With `SUBJECT-lags`, one call takes 6 s.
pub(crate) async fn meet(subject: &str, reason: &'static str) -> anyhow::Result<()> {
    if std::fs::exists(format!("{subject}-pools"))? {
        let _connection = POOL.acquire().await?;
        sleep(Duration::from_millis(5)).await;
        sleep(Duration::from_millis(5)).await;
    }
    if std::fs::remove_file(format!("{subject}-lags")).is_ok() {
        sleep(Duration::from_secs(6)).await;
    }
    if std::fs::exists(format!("{subject}-hangs"))? {
        std::future::pending::<()>().await;
    }
    anyhow::ensure!(!std::fs::exists(format!("{subject}-fails"))?, reason);
    Ok(())
}
