//! The programs of `docs/tutorial.md` in one binary. The first argument names the program, as in
//! `cargo run -p store-examples --example tutorial read`.
//!
//! Each other file in this folder is a whole `src/main.rs`, as a reader has it after a step of the tutorial.

/// Includes each file in a module, whose `run` calls the file's private `main`.
macro_rules! programs {
    ($($name:ident),*) => {
        $(mod $name {
            include!(concat!(stringify!($name), ".rs"));

            pub(crate) fn run() -> anyhow::Result<()> {
                main()
            }
        })*

        fn main() -> anyhow::Result<()> {
            match std::env::args().nth(1).as_deref() {
                $(Some(stringify!($name)) => $name::run(),)*
                _ => anyhow::bail!("name one of these programs: {}", stringify!($($name),*)),
            }
        }
    };
}

programs!(read, decode, retry, dead_letters, checkpoints, exactly_once);
