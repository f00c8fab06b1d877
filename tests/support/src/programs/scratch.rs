//! Temporary files.

use std::{env, fs, io, path::PathBuf};

use crate::unique;

/// A new folder among the temporary files. Dropping this removes it.
#[derive(Debug)]
pub struct Scratch(PathBuf);

impl Scratch {
    /// Creates the folder.
    pub fn new() -> io::Result<Self> {
        let folder = env::temp_dir().join(unique("kinesis-stream"));
        fs::create_dir(&folder).map(|()| Self(folder))
    }

    /// The path of a file in it.
    #[must_use]
    pub fn file(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.0));
    }
}
