//! Checks freshly read lease rows for problems, before a pass acts on them.

use std::{collections::VecDeque, ops::ControlFlow, sync::Arc};

use super::{
    io::{LocalState, PlannerAction},
    lasting::LastingProblem,
    name_collision,
    pass_context::PlannerState,
    stream::NewerStreamCheck,
    unreadable::{self, UnreadableRowReporter},
};
use crate::{error::KinesisError, lease::StreamOrigin};

#[derive(Debug, Default)]
pub(super) struct RowChecks {
    origin: Option<StreamOrigin>,
    pub(super) newer_stream: NewerStreamCheck,
    name_collision: LastingProblem,
    unreadable: UnreadableRowReporter,
}

impl RowChecks {
    pub(super) fn new(origin: Option<StreamOrigin>) -> Self {
        Self { origin, ..Self::default() }
    }

    /// Queues the actions that report the problems.
    ///
    /// Returns `Break` if the pass must end: the rows belong to a stream elsewhere, suggest that the stream was
    /// recreated, or show that this process must yield to another process with the same owner id (E4).
    pub(super) fn run(
        &mut self,
        state: &mut PlannerState,
        local: &LocalState,
        has_started: bool,
        actions: &mut VecDeque<PlannerAction>,
    ) -> ControlFlow<()> {
        if let Some(error) = name_collision::check_origin(state.context(local), self.origin.as_ref()) {
            actions.push_back(PlannerAction::Fail(error));
            return ControlFlow::Break(());
        }
        if has_started && self.newer_stream.is_suspected(&state.table, state.stream.created) {
            actions.push_back(PlannerAction::CheckStream);
            return ControlFlow::Break(());
        }
        if let Some(row) = state.table.find_duplicate_owner(local) {
            let (stream, owner) = (Arc::clone(&state.identity.stream), Arc::clone(&state.identity.owner));
            let error = KinesisError::DuplicateOwner { stream, shard: row.key.shard.clone(), owner, epoch: row.epoch };
            actions.push_back(PlannerAction::Fail(error));
            return ControlFlow::Break(());
        }
        let ctx = state.context(local);
        let collision_error = name_collision::check_owners(&mut self.name_collision, ctx);
        actions.push_back(PlannerAction::SetHeldBackError(unreadable::held_back_error(ctx).or(collision_error)));
        actions.extend(self.unreadable.reports(ctx));
        ControlFlow::Continue(())
    }
}
