//! The check that each published record arrived once, in the order of its key.

use std::{
    collections::{BTreeMap, HashMap},
    fmt, mem,
};

use super::Failure;

/// What can be wrong with the records that arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Breach {
    /// A published record did not arrive.
    Lost,
    /// A record arrived again.
    Repeated,
    /// A record arrived for the first time after a later one of its key.
    Reordered,
    /// A record arrived that was not expected.
    Unexpected,
}

/// The partition key and the id of each published record, in order. An id is any text that no other record has.
#[derive(Clone, Debug, Default)]
pub struct Ledger(Vec<(String, String)>);

/// The records that arrived, compared with a [`Ledger`]. It prints a table of the keys.
#[derive(Debug, Default)]
pub struct Audit {
    keys: BTreeMap<String, KeyAudit>,
    /// The ids of the records with each breach.
    breaches: BTreeMap<Breach, Vec<String>>,
}

#[derive(Debug, Default)]
struct KeyAudit {
    published: usize,
    arrived: usize,
    repeats: usize,
    reordered: usize,
    /// The highest place in the ledger that has arrived.
    newest: usize,
}

impl Ledger {
    /// Adds the next record.
    pub fn add(&mut self, key: impl Into<String>, id: impl Into<String>) {
        self.0.push((key.into(), id.into()));
    }

    /// The ids, in order.
    #[must_use]
    pub fn ids(&self) -> impl ExactSizeIterator<Item = &str> {
        self.0.iter().map(|(_, id)| id.as_str())
    }

    /// Compares it with these ids, which are in the order of their arrival.
    pub fn audit(&self, arrivals: impl IntoIterator<Item: AsRef<str>>) -> Audit {
        let places: HashMap<&str, usize> = self.ids().zip(0..).collect();
        let (mut audit, mut has_arrived) = (Audit::default(), vec![false; self.0.len()]);
        for id in arrivals {
            let breach = match places.get(id.as_ref()) {
                Some(&place) => audit.key(&self.0[place].0).arrive(place, mem::replace(&mut has_arrived[place], true)),
                None => Some(Breach::Unexpected),
            };
            audit.note(breach, id.as_ref());
        }
        for ((key, id), has_arrived) in self.0.iter().zip(has_arrived) {
            audit.key(key).published += 1;
            audit.note((!has_arrived).then_some(Breach::Lost), id);
        }
        audit
    }
}

impl<K: Into<String>, I: Into<String>> FromIterator<(K, I)> for Ledger {
    fn from_iter<T: IntoIterator<Item = (K, I)>>(records: T) -> Self {
        Self(records.into_iter().map(|(key, id)| (key.into(), id.into())).collect())
    }
}

impl KeyAudit {
    fn arrive(&mut self, place: usize, is_repeat: bool) -> Option<Breach> {
        if is_repeat {
            self.repeats += 1;
            return Some(Breach::Repeated);
        }
        self.arrived += 1;
        self.newest = self.newest.max(place);
        self.reordered += usize::from(place < self.newest);
        (place < self.newest).then_some(Breach::Reordered)
    }
}

impl Audit {
    fn key(&mut self, key: &str) -> &mut KeyAudit {
        self.keys.entry(key.to_owned()).or_default()
    }

    fn note(&mut self, breach: Option<Breach>, id: &str) {
        if let Some(breach) = breach {
            self.breaches.entry(breach).or_default().push(id.to_owned());
        }
    }

    /// How often this happened.
    #[must_use]
    pub fn count(&self, breach: Breach) -> usize {
        self.breaches.get(&breach).map_or(0, Vec::len)
    }

    /// Fails with every breach but the tolerated ones.
    pub fn check(&self, tolerated: &[Breach]) -> Result<(), Failure> {
        let breaches = self.breaches.iter().filter(|(breach, _)| !tolerated.contains(breach));
        let texts = breaches.map(|(breach, ids)| format!("{breach:?}: {}, first `{}`", ids.len(), ids[0]));
        let texts: Vec<String> = texts.collect();
        if texts.is_empty() { Ok(()) } else { Err(texts.join("; ").into()) }
    }
}

impl fmt::Display for Audit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "key      events  arrived  repeats  order")?;
        for (key, KeyAudit { published, arrived, repeats, reordered, .. }) in &self.keys {
            let order = if *reordered == 0 { "kept" } else { "BROKEN" };
            writeln!(f, "{key:<8} {published:<7} {arrived:<8} {repeats:<8} {order}")?;
        }
        let published: usize = self.keys.values().map(|key| key.published).sum();
        let (arrived, repeats) = (published - self.count(Breach::Lost), self.count(Breach::Repeated));
        writeln!(f, "{:<8} {published:<7} {arrived:<8} {repeats}", "all")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(arrivals: &str, tolerated: &[Breach]) -> Result<(), String> {
        let ledger = Ledger::from_iter([("a", "a1"), ("b", "b1"), ("a", "a2"), ("a", "a3")]);
        ledger.audit(arrivals.split_whitespace()).check(tolerated).map_err(|failure| failure.to_string())
    }

    #[test]
    fn keys_may_overtake_each_other() {
        assert_eq!(check("a1 a2 a3 b1", &[]), Ok(()));
    }

    #[test]
    fn each_breach_fails_the_check_unless_it_is_the_tolerated_one() {
        let cases = [
            ("a1 a3 b1", Breach::Lost, "Lost: 1, first `a2`"),
            ("", Breach::Lost, "Lost: 4, first `a1`"),
            ("a1 a2 b1 a1 a2 a3", Breach::Repeated, "Repeated: 2, first `a1`"),
            ("a3 a1 a2 b1", Breach::Reordered, "Reordered: 2, first `a1`"),
            ("a1 a2 a3 b1 c1", Breach::Unexpected, "Unexpected: 1, first `c1`"),
        ];
        for (arrivals, breach, text) in cases {
            let others: Vec<Breach> = cases.iter().map(|case| case.1).filter(|other| *other != breach).collect();
            assert_eq!(check(arrivals, &others), Err(text.to_owned()));
            assert_eq!(check(arrivals, &[breach]), Ok(()));
        }
    }

    #[test]
    fn a_repeat_does_not_make_up_for_a_loss() {
        assert_eq!(check("a1 a1 a3 b1", &[]), Err("Lost: 1, first `a2`; Repeated: 1, first `a1`".to_owned()));
    }
}
