//! Samples of the combinations of two lists.

use kinesis_stream_seeds::scaled;

/// All pairs at full scale, and otherwise as few as play each value of both lists.
pub(in crate::simulation) fn pairs<A: Clone, B: Clone>(ones: &[A], others: &[B]) -> Vec<(A, B)> {
    let mut chosen = Vec::new();
    for number in 0..scaled(ones.len().max(others.len()), ones.len() * others.len()) {
        let one = scaled(number % ones.len(), number / others.len());
        chosen.push((ones[one].clone(), others[number % others.len()].clone()));
    }
    chosen
}
