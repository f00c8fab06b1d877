//! Rewrites the library's messages, which recommend library settings, to recommend the CLI's options instead. Does no
//! I/O.

/// Pairs of a library message fragment and its replacement for the CLI.
const REPLACEMENTS: [(&str, &str); 20] = [
    (
        "set `PublishTo::aggregate()` (feature `kpl`) or `PublishTo::order(PublishOrder::Relaxed)`",
        "add --aggregate or --unordered",
    ),
    ("invalid start_at", "invalid --from"),
    ("invalid stop_at", "invalid --until"),
    (
        "look at the region, create the table as the documentation of DynamoDbLeaseStore shows, or call \
         create_if_missing()",
        "check --table and --region. For a local table, run `kinesis-stream serve --table NAME`",
    ),
    (
        "create it as the documentation of PostgresLeaseStore shows, or call create_if_missing()",
        "check --table and --postgres",
    ),
    (", as the documentation of DynamoDbLeaseStore shows", ", or check --table"),
    ("give the leases a table as the documentation of PostgresLeaseStore shows", "check --table"),
    ("invalid kcl_streams", "invalid --kcl-stream"),
    ("kcl_streams has ", "--kcl-stream has "),
    ("the region of the AWS profile, or region(..)", "the region of the AWS profile, or --region"),
    ("lower max_connections(), or use PgBouncer", "try again later, or use PgBouncer"),
    ("set sslmode=require, and enable the cargo feature postgres-tls", "set sslmode=require in --postgres"),
    ("check user, password and the password function, if any", "check user and password in --postgres"),
    ("put it into the connection string, or call password()", "put it into --postgres or KINESIS_STREAM_POSTGRES"),
    ("set sslrootcert or the roots of tls()", "add sslrootcert=FILE to --postgres"),
    (", while the call waited for a free connection: raise max_connections()", ""),
    ("raise the limit with `payload::decompress_at_most`", "--raw --no-decode prints it for another program"),
    (", and `discard_foreign_hash_keys` discards nothing", ""),
    (", or an exactly-once sink has not said where to resume; `stats()` shows when one succeeds", ""),
    ("; the library re", "; kinesis-stream re"),
];

/// Rewrites a library message so that its advice names CLI options instead of library settings.
pub(crate) fn rewrite_for_cli(message: &str) -> String {
    let message = REPLACEMENTS
        .iter()
        .fold(message.to_owned(), |message, (library_text, cli_text)| message.replace(library_text, cli_text));
    match message.split_once("give the lease store region(\"") {
        Some((before, region)) => format!("{before}use --region {}", region.replacen("\")", "", 1)),
        None => message,
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use super::*;

    /// The source in a folder, with the strings that span lines joined.
    fn source(folder: &Path) -> String {
        let read = |path: &Path| match path.extension() {
            None => source(path),
            Some(extension) if extension == "rs" => fs::read_to_string(path).unwrap(),
            Some(_) => String::new(),
        };
        let text: String = fs::read_dir(folder).unwrap().map(|entry| read(&entry.unwrap().path())).collect();
        text.split("\\\n").map(str::trim_start).collect()
    }

    #[test]
    fn the_library_still_says_what_is_replaced() {
        let library = source(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../src"));
        for (theirs, _) in REPLACEMENTS {
            // The library joins these parts when it runs.
            let theirs = theirs.trim_start_matches("invalid ").trim_end_matches("has ");
            assert!(library.contains(theirs), "the library no longer says {theirs:?}: adapt HINTS");
        }
    }
}
