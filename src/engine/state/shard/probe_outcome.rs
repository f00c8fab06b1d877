//! The outcome of a probe that was sent on behalf of a suspect (A18).

/// How far a probe has come. Of the outcomes of its parts, the greatest counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SinkProbeOutcome {
    /// The probe has no outcome yet, or was left out.
    #[default]
    None,
    Acked,
    /// The probe has passed all steps before a sink, a fold or an `AckSet` that takes no probes.
    StoppedBeforeSink,
    Failed,
}
