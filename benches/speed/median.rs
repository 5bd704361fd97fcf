//! The median, for all benchmarks.

/// Returns NaN if there are no values.
pub fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    let middle = [values.len().saturating_sub(1) / 2, values.len() / 2];
    middle.iter().map(|at| values.get(*at).unwrap_or(&f64::NAN)).sum::<f64>() / 2.0
}
