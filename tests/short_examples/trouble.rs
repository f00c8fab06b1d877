//! Trouble that a test causes for a copy of the README's pipeline, by files in its working directory.

/// Hangs if the file `SUBJECT-hangs` exists, and fails with this reason if `SUBJECT-fails` does.
pub(crate) async fn meet(subject: &str, reason: &'static str) -> anyhow::Result<()> {
    if std::fs::exists(format!("{subject}-hangs"))? {
        std::future::pending::<()>().await;
    }
    anyhow::ensure!(!std::fs::exists(format!("{subject}-fails"))?, reason);
    Ok(())
}
