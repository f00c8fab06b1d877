//! Writes lease rows. Each write is one conditional call on one row, and a refusal returns the current row.

use std::sync::Arc;

use aws_sdk_dynamodb::{
    Client,
    operation::{delete_item::DeleteItemError, update_item::UpdateItemError},
    types::{ReturnValue, ReturnValuesOnConditionCheckFailure::AllOld},
};

use super::{
    DynamoDbLeaseStore,
    attribute::{
        AttributeMap, CHECKPOINT_OWNER, COUNTER, EPOCH, KEY, MAX_COUNT, OWNER, OWNER_SWITCHES, PARENTS, QUIET_MARK,
        SHARD_ID, STREAM_CREATED, STREAM_NAME, TAKE_ID, TTL_MILLIS, WANTED_BY, WEIGHT, WEIGHT_EPOCH, number, text,
    },
    checkpoint,
    expression::{Expression, string_set},
    row::LeaseItem,
    table::CallLabel,
    take_id,
};
use crate::{
    error::service::StoreError,
    lease::{Held, Lease, LeaseKey, Renewal, Seen, Take, Write, next_count::next_count},
    position::Checkpoint,
    types::id::ShardId,
};

/// The maximum number of attempts for a holder's write while the row's counter keeps changing. Two kinds of writes can
/// change the counter, each once per renewal interval: another instance's hand-over request, and a late write by this
/// holder.
const MAX_WRITE_ATTEMPTS: u32 = 5;

/// The outcome of a conditional call. `Applied` contains the new row if the call requested it. `Refused` contains the
/// current row, or `None` if there is no row.
enum WriteOutcome {
    Applied(Option<AttributeMap>),
    Refused(Option<AttributeMap>),
}

impl DynamoDbLeaseStore {
    /// Implements `LeaseStore::take`: makes `take.owner` the holder, if the row has not changed since it was read.
    ///
    /// The KCL's `ownerSwitchesSinceCheckpoint` must increase only if the owner changes, but `take` does not include
    /// the previous owner. So the first attempt assumes that no other instance owns the lease. If only that assumption
    /// fails, a second attempt takes the lease as an owner switch.
    pub(super) async fn take_lease(&self, take: &Take) -> Result<Write<Lease>, StoreError> {
        let id = take_id::new(&take.owner);
        let first = self.try_take(take, &id, false).await?;
        match &first {
            // The epoch and counter still match, so the take was refused only because the lease has another owner.
            Write::Refused(Some(row)) if Some(row.seen()) == take.seen && row.owner.is_some() => {
                self.try_take(take, &id, true).await
            }
            _ => Ok(first),
        }
    }

    /// Makes one attempt at taking the lease, and caches the new counter on success. The take ID `id` is stored in the
    /// row, so that a refusal can show that this take was already applied and only its response was lost.
    ///
    /// If `is_owner_switch` is set, the take counts as a change of owner in `ownerSwitchesSinceCheckpoint`. Otherwise
    /// it applies only if the lease is free or already belongs to `take.owner`.
    async fn try_take(&self, take: &Take, id: &str, is_owner_switch: bool) -> Result<Write<Lease>, StoreError> {
        let seen = take.seen.unwrap_or(Seen { epoch: 0, counter: 0 });
        let write = match take.seen {
            None => Expression::when_absent(),
            Some(seen) if is_owner_switch => Expression::when_seen(seen),
            Some(seen) => Expression::when_seen(seen).when_free_or_owned_by(&take.owner),
        };
        let epoch = self.next_count_for(&take.key, EPOCH, take.epoch_before(seen.epoch))?;
        let write = set_weight(write, take.weight, epoch)
            .set(OWNER, text(&*take.owner))
            .set(EPOCH, number(epoch))
            .set(COUNTER, number(self.next_count_for(&take.key, COUNTER, seen.counter)?))
            .set(TAKE_ID, text(id))
            .set_or_remove(PARENTS, string_set(take.parents.iter().map(ShardId::as_str)))
            .set_or_remove(STREAM_CREATED, take.stream_created.map(number))
            .set_or_remove(TTL_MILLIS, take.ttl.map(|ttl| number(ttl.as_millis())))
            .remove([WANTED_BY, CHECKPOINT_OWNER])
            .remove(take.forget_checkpoint.then_some(QUIET_MARK));
        let write = match self.keys.kcl_stream(&take.key.stream)? {
            Some(stream) => write.set(STREAM_NAME, text(stream.as_str())).set(SHARD_ID, text(take.key.shard.as_str())),
            None => write,
        };
        // `since` is set only if the row that was seen has no checkpoint worth keeping, and the write is conditional on
        // that row. So it is safe to overwrite the checkpoint.
        let write = if take.seen.is_none() || take.forget_checkpoint || take.since.is_some() {
            checkpoint::set_attributes(write, take.since.map(Checkpoint::Since).as_ref())
        } else {
            write.add(OWNER_SWITCHES, u64::from(is_owner_switch))
        };
        let taken = match self.update_item(&take.key, &write, ReturnValue::AllNew).await? {
            WriteOutcome::Applied(Some(row)) => row,
            // An earlier attempt of this call took the lease, but its response was lost.
            WriteOutcome::Refused(Some(row)) if self.lease_item(&row).was_taken_by(id) => row,
            WriteOutcome::Refused(row) => return Ok(Write::Refused(self.decode_lease(&take.key, row)?)),
            WriteOutcome::Applied(None) => {
                return Err(StoreError::new("DynamoDB did not return the new row of a take"));
            }
        };
        let lease = self.lease_item(&taken).decode(take.key.clone())?;
        let held = Held { key: take.key.clone(), owner: Arc::clone(&take.owner), epoch: lease.epoch };
        self.counters.insert(&held, lease.counter);
        Ok(Write::Applied(lease))
    }

    /// Renews the lease, and stores the checkpoint, mark and weight from `renewal` in the same write. Storing the end
    /// of the shard also clears any hand-over request.
    pub(super) async fn renew_lease(&self, held: &Held, renewal: &Renewal) -> Result<Write, StoreError> {
        renewal.checkpoint.iter().try_for_each(checkpoint::validate)?;
        let change = |mut write: Expression| {
            if let Some(checkpoint) = &renewal.checkpoint {
                write = checkpoint::set_attributes(write, Some(checkpoint));
            }
            if let Some(mark) = &renewal.quiet {
                write = write.set(QUIET_MARK, text(mark.as_str()));
            }
            set_weight(write, renewal.weight, held.epoch).remove(renewal.ends_shard().then_some(WANTED_BY))
        };
        self.write_as_holder(held, change).await
    }

    /// Applies `change` to the row and increases its counter, if `held` still holds the lease.
    ///
    /// The write is also conditional on the counter from the last response. The counter is read from the table if it is
    /// not cached. If only the counter differs, either another instance has requested a hand-over or an earlier write
    /// by this holder arrived late. The write is then retried with the current counter, for up to
    /// [`MAX_WRITE_ATTEMPTS`] attempts in total.
    pub(super) async fn write_as_holder(
        &self,
        held: &Held,
        change: impl Fn(Expression) -> Expression + Send + Sync,
    ) -> Result<Write, StoreError> {
        let mut counter = match self.counters.get(held) {
            Some(counter) => counter,
            None => match self.get_lease(&held.key).await? {
                Some(row) if row.is_held_by(held) => row.counter,
                other => return Ok(Write::Refused(other)),
            },
        };
        for _ in 0..MAX_WRITE_ATTEMPTS {
            let next = self.next_count_for(&held.key, COUNTER, counter)?;
            let write = change(Expression::when_held(held, counter)).set(COUNTER, number(next));
            match self.update_item(&held.key, &write, ReturnValue::None).await? {
                WriteOutcome::Applied(_) => {
                    self.counters.update(held, next);
                    return Ok(Write::Applied(()));
                }
                WriteOutcome::Refused(row) => match self.decode_lease(&held.key, row)? {
                    Some(row) if row.is_held_by(held) => counter = row.counter,
                    other => {
                        self.counters.remove(held);
                        return Ok(Write::Refused(other));
                    }
                },
            }
            self.counters.update(held, counter);
        }
        let (table, key) = (&self.table.name, self.keys.encode(&held.key)?);
        Err(StoreError::new(format!(
            "table {table:?}, row {key:?}: it changed {MAX_WRITE_ATTEMPTS} times during one write"
        )))
    }

    /// Applies `change` to the row and increases its counter, if the row still matches `seen`.
    pub(super) async fn write_if_unchanged(
        &self,
        key: &LeaseKey,
        seen: Seen,
        change: impl FnOnce(Expression) -> Expression,
    ) -> Result<Write, StoreError> {
        let next = self.next_count_for(key, COUNTER, seen.counter)?;
        let write = change(Expression::when_seen(seen)).set(COUNTER, number(next));
        let outcome = self.update_item(key, &write, ReturnValue::None).await?;
        self.decode_outcome(key, outcome)
    }

    /// Deletes the row if it still matches `seen`. A refusal contains the current row.
    pub(super) async fn delete_if_unchanged(&self, key: &LeaseKey, seen: Seen) -> Result<Write, StoreError> {
        let (hash_key, write) = (self.keys.encode(key)?, Expression::when_seen(seen));
        let label = CallLabel { operation: "DeleteItem", row: Some(&hash_key) };
        let send = |client: Client| {
            let call = client
                .delete_item()
                .table_name(&*self.table.name)
                .key(KEY, text(&hash_key))
                .condition_expression(write.condition_expression())
                .set_expression_attribute_names(write.names())
                .set_expression_attribute_values(write.values())
                .return_values_on_condition_check_failure(AllOld);
            async move {
                match call.send().await {
                    Ok(_) => Ok(WriteOutcome::Applied(None)),
                    Err(error) => match error.as_service_error() {
                        Some(DeleteItemError::ConditionalCheckFailedException(refusal)) => {
                            Ok(WriteOutcome::Refused(refusal.item.clone()))
                        }
                        _ => Err(error),
                    },
                }
            }
        };
        let outcome = self.table.call(label, send).await?;
        self.decode_outcome(key, outcome)
    }

    /// Sends `write` as a conditional `UpdateItem` call. A failed condition is returned as [`WriteOutcome::Refused`],
    /// not as an error. `returned` selects the attributes that an applied write returns.
    async fn update_item(
        &self,
        key: &LeaseKey,
        write: &Expression,
        returned: ReturnValue,
    ) -> Result<WriteOutcome, StoreError> {
        let hash_key = self.keys.encode(key)?;
        let label = CallLabel { operation: "UpdateItem", row: Some(&hash_key) };
        let send = |client: Client| {
            let call = client
                .update_item()
                .table_name(&*self.table.name)
                .key(KEY, text(&hash_key))
                .set_update_expression(write.update_expression())
                .condition_expression(write.condition_expression())
                .set_expression_attribute_names(write.names())
                .set_expression_attribute_values(write.values())
                .return_values(returned.clone())
                .return_values_on_condition_check_failure(AllOld);
            async move {
                match call.send().await {
                    Ok(response) => Ok(WriteOutcome::Applied(response.attributes)),
                    Err(error) => match error.as_service_error() {
                        Some(UpdateItemError::ConditionalCheckFailedException(refusal)) => {
                            Ok(WriteOutcome::Refused(refusal.item.clone()))
                        }
                        _ => Err(error),
                    },
                }
            }
        };
        self.table.call(label, send).await
    }

    /// Converts the outcome of a conditional DynamoDB call to a `Write`, decoding the current row of a refusal.
    fn decode_outcome(&self, key: &LeaseKey, outcome: WriteOutcome) -> Result<Write, StoreError> {
        match outcome {
            WriteOutcome::Applied(_) => Ok(Write::Applied(())),
            WriteOutcome::Refused(row) => Ok(Write::Refused(self.decode_lease(key, row)?)),
        }
    }

    /// Decodes the row from a refusal, if there is a row.
    fn decode_lease(&self, key: &LeaseKey, row: Option<AttributeMap>) -> Result<Option<Lease>, StoreError> {
        row.map(|row| self.lease_item(&row).decode(key.clone())).transpose()
    }

    /// Returns `count + 1` for the epoch or counter named `attribute`. Fails if the result would exceed `MAX_COUNT`.
    fn next_count_for(&self, key: &LeaseKey, attribute: &str, count: u64) -> Result<u64, StoreError> {
        let (table, hash_key) = (&self.table.name, self.keys.encode(key)?);
        next_count(format_args!("table {table:?}, row {hash_key:?}"), attribute, count, MAX_COUNT)
    }

    pub(super) fn lease_item<'a>(&'a self, item: &'a AttributeMap) -> LeaseItem<'a> {
        LeaseItem { table: &self.table.name, item, has_kcl_key: self.keys.is_kcl_compatible() }
    }
}

/// Adds `weight` to `write`, together with the `epoch` in which it is valid. If `weight` is `None`, the stored weight
/// is left in place, and readers ignore it once the row's epoch has changed.
fn set_weight(write: Expression, weight: Option<u64>, epoch: u64) -> Expression {
    let Some(weight) = weight else { return write };
    write.set(WEIGHT, number(weight.min(MAX_COUNT))).set(WEIGHT_EPOCH, number(epoch))
}
