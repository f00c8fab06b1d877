//! Collects the pages of one shard listing.
//!
//! A listing ends with the first page that has no continuation token. A server that always returns a token would make
//! the listing run forever, so a listing fails if it makes no progress: it repeats a token, or returns many pages
//! without a new shard.

use std::collections::BTreeSet;

use tokio::time::Instant;

use crate::{
    client::kinesis::{ListedPage, ListedShard, ListingCursor, Service},
    error::service::{Action, FailureKind, ServiceFailure},
    types::id::ShardId,
};

/// The number of consecutive pages without a new shard at which a listing fails. A page holds up to 1,000 shards.
const MAX_IDLE_PAGES: u32 = 100;

/// A listed shard, with the time at which its page arrived.
pub(crate) type ListedAt = (ListedShard, Instant);

/// Fetches every page of the listing of `stream`, and returns all shards. Calls `on_page` as each page arrives.
pub(crate) async fn list_all_pages(
    service: &dyn Service,
    stream: &str,
    on_page: impl Fn(&ListedPage, Instant) + Send,
) -> Result<Vec<ListedAt>, ServiceFailure> {
    let mut pages = ListingPages::default();
    loop {
        let cursor = pages.token.as_deref().map_or(ListingCursor::Stream(stream), ListingCursor::Token);
        let page = service.list(cursor).await?;
        let now = Instant::now();
        on_page(&page, now);
        if pages.add(page, now)? {
            return Ok(pages.listed);
        }
    }
}

/// The shards and pagination state of a listing in progress.
#[derive(Debug, Default)]
struct ListingPages {
    listed: Vec<ListedAt>,
    seen: BTreeSet<ShardId>,
    token: Option<String>,
    /// The number of consecutive pages without a new shard.
    idle_pages: u32,
}

impl ListingPages {
    /// Adds a page that arrived at `now`, skipping shards that were already listed. Returns `true` if it is the last
    /// page, and an error if the listing makes no progress.
    fn add(&mut self, page: ListedPage, now: Instant) -> Result<bool, ServiceFailure> {
        let before = self.listed.len();
        let new = page.shards.into_iter().filter(|shard| self.seen.insert(shard.id.clone()));
        self.listed.extend(new.map(|shard| (shard, now)));
        self.idle_pages = if self.listed.len() > before { 0 } else { self.idle_pages + 1 };
        if page.next_token.is_some() && page.next_token == self.token {
            return Err(endless_listing_failure("it returned the same token twice in a row"));
        }
        if page.next_token.is_some() && self.idle_pages >= MAX_IDLE_PAGES {
            return Err(endless_listing_failure("it returned 100 pages without a new shard"));
        }
        self.token = page.next_token;
        Ok(self.token.is_none())
    }
}

fn endless_listing_failure(reason: &str) -> ServiceFailure {
    ServiceFailure::new(Action::ListShards, FailureKind::Other, format!("the listing has no end: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds pages `shards>token` in turn. The text says how the listing went: the shards, `..` if it continues, or the
    /// error.
    fn outcome<'a>(pages: impl IntoIterator<Item = &'a str>) -> String {
        let mut listing = ListingPages::default();
        for page in pages {
            let (shards, token) = page.split_once('>').unwrap();
            let shard = |id: &str| ListedShard { id: id.into(), parents: Vec::new(), closed: false, hash_keys: None };
            let shards = shards.split_terminator(',').map(shard).collect();
            let next_token = (!token.is_empty()).then(|| token.to_owned());
            match listing.add(ListedPage { shards, service_time: None, next_token }, Instant::now()) {
                Ok(false) => {}
                Ok(true) => return listing.listed.iter().map(|(shard, _)| shard.id.as_str()).collect(),
                Err(failure) => return failure.to_string(),
            }
        }
        "..".to_owned()
    }

    // L5
    #[test]
    fn a_listing_that_makes_no_progress_is_an_error() {
        let same = "kinesis:ListShards failed: the listing has no end: it returned the same token twice in a row";
        let idle = "kinesis:ListShards failed: the listing has no end: it returned 100 pages without a new shard";
        assert_eq!(outcome(["a,b>1", "c>2", ">3", "d>"]), "abcd");
        assert_eq!(outcome(["a>1", "b>1", "c>"]), same);
        assert_eq!(outcome([">1", ">1"]), same);
        // A shard that is listed twice counts once.
        assert_eq!(outcome(["a>1", "a>2", "b>"]), "ab");
        assert_eq!(outcome(["a>1", ">2"].into_iter().cycle().take(1_000)), idle);
        assert_eq!(outcome([">1", ">2"].into_iter().cycle().take(99)), "..");
        assert_eq!(outcome([">1", ">2"].into_iter().cycle().take(99).chain([">"])), "");
        let pages: Vec<_> = (0..100_000).map(|page| format!("{page}>{page}")).collect();
        assert_eq!(outcome(pages.iter().map(String::as_str)), "..");
    }
}
