//! Builds the condition and update expressions of a conditional write. Attribute names and values are always bound to
//! placeholders, and never inlined in the expression text.

use std::collections::{BTreeSet, HashMap};

use aws_sdk_dynamodb::types::AttributeValue;

use super::attribute::{AttributeMap, COUNTER, EPOCH, KEY, OWNER, number, text};
use crate::lease::{Held, Seen};

/// A builder for the expressions of one conditional write.
#[derive(Clone, Debug, Default)]
pub(super) struct Expression {
    conditions: Vec<String>,
    assignments: Vec<String>,
    removals: Vec<String>,
    names: HashMap<String, String>,
    values: AttributeMap,
}

impl Expression {
    /// Starts a write that applies only if the row does not exist.
    pub(super) fn when_absent() -> Self {
        let mut new = Self::default();
        let key = new.bind_name(KEY);
        new.conditions.push(format!("attribute_not_exists({key})"));
        new
    }

    /// Starts a write that applies only if the row exists and has the epoch and counter in `seen`, which means that it
    /// has not changed since it was read.
    pub(super) fn when_seen(seen: Seen) -> Self {
        let mut new = Self::default();
        let key = new.bind_name(KEY);
        new.conditions.push(format!("attribute_exists({key})"));
        new.when_number_equals(EPOCH, seen.epoch).when_number_equals(COUNTER, seen.counter)
    }

    /// Starts a write that applies only if the row has the owner and epoch of `held`, and the given `counter`.
    pub(super) fn when_held(held: &Held, counter: u64) -> Self {
        let mut new = Self::when_seen(Seen { epoch: held.epoch, counter });
        let (name, value) = (new.bind_name(OWNER), new.bind_value("if_owner", text(&*held.owner)));
        new.conditions.push(format!("{name} = {value}"));
        new
    }

    /// Adds the condition that the lease is free or belongs to `owner`.
    pub(super) fn when_free_or_owned_by(mut self, owner: &str) -> Self {
        let (name, value) = (self.bind_name(OWNER), self.bind_value("if_owner", text(owner)));
        self.conditions.push(format!("(attribute_not_exists({name}) OR {name} = {value})"));
        self
    }

    /// Adds the condition that a numeric attribute equals `expected`. An absent attribute counts as 0, because the KCL
    /// writes no epoch.
    fn when_number_equals(mut self, attribute: &'static str, expected: u64) -> Self {
        let (name, value) = (self.bind_name(attribute), self.bind_value(&format!("if_{attribute}"), number(expected)));
        self.conditions.push(match expected {
            0 => format!("(attribute_not_exists({name}) OR {name} = {value})"),
            _ => format!("{name} = {value}"),
        });
        self
    }

    /// Sets an attribute.
    pub(super) fn set(mut self, attribute: &'static str, to: AttributeValue) -> Self {
        let (name, value) = (self.bind_name(attribute), self.bind_value(attribute, to));
        self.assignments.push(format!("{name} = {value}"));
        self
    }

    /// Sets an attribute, or removes it if `to` is `None`.
    pub(super) fn set_or_remove(self, attribute: &'static str, to: Option<AttributeValue>) -> Self {
        match to {
            Some(to) => self.set(attribute, to),
            None => self.remove([attribute]),
        }
    }

    /// Adds `n` to a numeric attribute. An absent attribute counts as 0.
    pub(super) fn add(mut self, attribute: &'static str, n: u64) -> Self {
        let name = self.bind_name(attribute);
        let (zero, n) = (self.bind_value("zero", number(0)), self.bind_value(attribute, number(n)));
        self.assignments.push(format!("{name} = if_not_exists({name}, {zero}) + {n}"));
        self
    }

    /// Removes attributes, if the row has them.
    pub(super) fn remove(mut self, attributes: impl IntoIterator<Item = &'static str>) -> Self {
        for attribute in attributes {
            let name = self.bind_name(attribute);
            self.removals.push(name);
        }
        self
    }

    /// Returns the condition expression, which requires all conditions to hold.
    pub(super) fn condition_expression(&self) -> String {
        self.conditions.join(" AND ")
    }

    /// Returns the update expression, or `None` if the write changes no attributes, as for a delete.
    pub(super) fn update_expression(&self) -> Option<String> {
        let clause =
            |keyword: &str, parts: &[String]| (!parts.is_empty()).then(|| format!("{keyword} {}", parts.join(", ")));
        let clauses: Vec<_> =
            [clause("SET", &self.assignments), clause("REMOVE", &self.removals)].into_iter().flatten().collect();
        (!clauses.is_empty()).then(|| clauses.join(" "))
    }

    pub(super) fn names(&self) -> Option<HashMap<String, String>> {
        (!self.names.is_empty()).then(|| self.names.clone())
    }

    pub(super) fn values(&self) -> Option<AttributeMap> {
        (!self.values.is_empty()).then(|| self.values.clone())
    }

    /// Binds `attribute` to a name placeholder, and returns the placeholder. Every name gets a placeholder, because
    /// some names are reserved words in DynamoDB.
    fn bind_name(&mut self, attribute: &'static str) -> String {
        let name = format!("#{attribute}");
        self.names.insert(name.clone(), attribute.to_owned());
        name
    }

    /// Binds `value` to the placeholder `:name`, and returns the placeholder.
    fn bind_value(&mut self, name: &str, value: AttributeValue) -> String {
        let name = format!(":{name}");
        self.values.insert(name.clone(), value);
        name
    }
}

/// Returns a string set of `texts`, or `None` if there are none, because DynamoDB does not allow empty sets.
pub(super) fn string_set<'a>(texts: impl IntoIterator<Item = &'a str>) -> Option<AttributeValue> {
    let texts: BTreeSet<_> = texts.into_iter().map(str::to_owned).collect();
    (!texts.is_empty()).then(|| AttributeValue::Ss(texts.into_iter().collect()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::LeaseKey;

    #[test]
    fn every_name_and_value_is_a_parameter() {
        let key = LeaseKey { consumer: "c".into(), stream: "s".into(), shard: "x".into() };
        let held = Held { key, owner: "o'; DROP".into(), epoch: 3 };
        let write = Expression::when_held(&held, 7).set(COUNTER, number(8)).remove([OWNER]);
        assert_eq!(
            write.condition_expression(),
            "attribute_exists(#leaseKey) AND #epoch = :if_epoch AND #leaseCounter = :if_leaseCounter \
             AND #leaseOwner = :if_owner"
        );
        assert_eq!(write.update_expression().unwrap(), "SET #leaseCounter = :leaseCounter REMOVE #leaseOwner");
        assert_eq!(write.values().unwrap()[":if_owner"], text("o'; DROP"));
        assert_eq!(write.names().unwrap()["#epoch"], "epoch");
    }

    #[test]
    fn an_absent_epoch_counts_as_zero() {
        let write = Expression::when_seen(Seen { epoch: 0, counter: 2 });
        assert_eq!(
            write.condition_expression(),
            "attribute_exists(#leaseKey) AND (attribute_not_exists(#epoch) OR #epoch = :if_epoch) \
             AND #leaseCounter = :if_leaseCounter"
        );
        assert_eq!(write.update_expression(), None);
    }

    #[test]
    fn a_set_has_no_duplicates_and_an_empty_one_is_none() {
        assert_eq!(string_set(["b", "a", "b"]), Some(AttributeValue::Ss(vec!["a".into(), "b".into()])));
        assert_eq!(string_set([]), None);
    }
}
