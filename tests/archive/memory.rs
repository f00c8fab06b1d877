//! The memory of the whole process, because zstd does not allocate through Rust.

use std::{fs, sync::Arc};

use kinesis_stream::{
    archive::{Archive, Files, JsonLines, object_store::memory::InMemory},
    prelude::*,
    testing,
};

fn peak_mebibytes() -> usize {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"));
    peak.unwrap().parse::<usize>().unwrap() >> 10
}

#[tokio::test(start_paused = true)]
async fn open_files_have_no_compressors() {
    if !crate::is_child() {
        return crate::in_own_process("memory::open_files_have_no_compressors", &[]).await;
    }
    let archive = Archive::new(Arc::new(InMemory::new()), "");
    let (records, _) = testing::subscription(["lines"; 400]).stream(archive.resume("logs")).await;
    let before = peak_mebibytes();
    // 39 MiB, in 140 files.
    let lines = records.split_each(|_| Ok::<_, KinesisError>((0..140).map(|file| (file, "x".repeat(722)))));
    let files = Files::new(JsonLines::zstd).no_time_folders();
    let files = files.partition_by("file", |line: &Delivery<(u32, String)>| line.payload().0.to_string());
    archive.write(lines, files).await.unwrap();
    let grown = peak_mebibytes() - before;
    println!("the process has grown by {grown} MiB");
    assert!((39..=64).contains(&grown));
}
