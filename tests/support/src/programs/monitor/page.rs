//! The status page: what a person needs to see at night, on one page without anything else to load.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use kinesis_stream::{
    Health,
    stats::{ShardState, ShardStats},
};
use maud::{DOCTYPE, Markup, PreEscaped, html};

use super::status::{Problem, Status, of_shard, short};

/// The page. None while the worker starts.
pub(super) fn render(status: Option<&Status>) -> String {
    let title = status.map_or("starting".to_owned(), |it| format!("{}: {}", it.health.as_str(), it.stats.stream));
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width";
                title { (title) }
                style { (PreEscaped(include_str!("page.css"))) }
            }
            body {
                p #silent hidden {}
                main {
                    @match status {
                        Some(status) => (body(status)),
                        None => header { h1 { "Starting" } p { "The worker has no subscription yet." } },
                    }
                }
                script { (PreEscaped(include_str!("page.js"))) }
            }
        }
    };
    page.into_string()
}

fn body(status: &Status) -> Markup {
    let (leases, problems) = (status.stats.leases, status.problems());
    // What fails for a short time does not make it ill, and has to be seen.
    let (class, health) = match status.health {
        Health::Ok if !problems.is_empty() => ("behind", "ok, but something fails".to_owned()),
        ref health => (health.as_str(), health.to_string()),
    };
    html! {
        header class=(class) {
            h1 { (status.stats.stream) }
            p.health { (health) }
            p { "Consumer " b { (status.stats.consumer) } ", instance " b { (status.stats.owner) } }
        }
        dl {
            (number("records a second", &status.rate.to_string()))
            (number("behind the tip", &short(status.behind())))
            (number("oldest open record", &short(status.oldest())))
            (number("shards here", &status.held().count().to_string()))
            (number("shards taken, handed over, lost", &format!("{}, {}, {}", leases.taken, leases.handed_over, leases.lost)))
        }
        (list(&problems))
        (shards(status))
        (others(status))
        footer { a href="health" { "health" } " " a href="metrics" { "metrics" } }
    }
}

fn number(name: &str, value: &str) -> Markup {
    html! { div { dt { (name) } dd { (value) } } }
}

fn list(problems: &[Problem]) -> Markup {
    html! {
        section {
            h2 { "What fails" }
            @if problems.is_empty() { p { "Nothing." } } @else {
                table {
                    thead { tr { th { "for" } th { "what" } } }
                    tbody {
                        @for problem in problems {
                            tr.bad { td data-label="for" { (short(problem.lasted)) } td.text data-label="what" { (problem.what) } }
                        }
                    }
                }
            }
        }
    }
}

/// The shards of this instance, those with problems first.
fn shards(status: &Status) -> Markup {
    let mut shards: Vec<(bool, &ShardStats)> =
        status.held().map(|shard| (of_shard(shard).next().is_some(), shard)).collect();
    shards.sort_by_key(|(is_bad, _)| Reverse(*is_bad));
    html! {
        section {
            h2 { "Shards of this instance" }
            table {
                thead {
                    tr {
                        th { "shard" } th { "state" } th { "behind" } th { "last answer" } th { "open records" }
                        th { "oldest" } th { "checkpoint" }
                    }
                }
                tbody {
                    @for (is_bad, shard) in shards {
                        tr.bad[is_bad] {
                            td.name data-label="shard" { (shard.shard) }
                            td data-label="state" { (word(shard.state)) }
                            td data-label="behind" { (time(shard.work_lag)) }
                            td data-label="last answer" { (ago(shard.last_read)) }
                            td data-label="open records" { (shard.in_flight) }
                            td data-label="oldest" { (time(shard.oldest.as_ref().map(|(_, age)| *age))) }
                            td data-label="checkpoint" { (ago(shard.checkpoint.as_ref().map(|(_, age)| *age))) }
                        }
                    }
                }
            }
        }
    }
}

/// How many shards the other instances have.
fn others(status: &Status) -> Markup {
    let mut owners: BTreeMap<&str, usize> = BTreeMap::new();
    for shard in status.stats.shards.iter().filter(|shard| shard.state != ShardState::Ended) {
        *owners.entry(shard.owner.as_deref().unwrap_or("no instance")).or_default() += 1;
    }
    owners.remove(&*status.stats.owner);
    html! {
        section {
            h2 { "Other instances" }
            @if owners.is_empty() { p { "None: this instance has every shard." } } @else {
                table {
                    thead { tr { th { "instance" } th { "shards" } } }
                    tbody {
                        @for (owner, shards) in owners {
                            tr { td.name data-label="instance" { (owner) } td data-label="shards" { (shards) } }
                        }
                    }
                }
            }
        }
    }
}

fn word(state: ShardState) -> &'static str {
    match state {
        ShardState::Reading => "reading",
        ShardState::AtTip => "at its tip",
        ShardState::Ending => "read to its end",
        ShardState::Draining => "draining",
        ShardState::Ended => "ended",
        _ => "not read",
    }
}

fn time(time: Option<Duration>) -> String {
    time.map_or("-".to_owned(), short)
}

fn ago(time: Option<Duration>) -> String {
    time.map_or("-".to_owned(), |time| format!("{} ago", short(time)))
}
