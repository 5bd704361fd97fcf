//! Compares this build with another one, and shows how precise the comparison is.
//!
//! Each round measures both builds, and the order alternates. The result is the geometric mean of
//! the ratios of all rounds.

use std::error::Error;
use std::path::Path;

use serde_json::Value;

use crate::median::median;

use super::{Case, NAME, TableOptions, run, short, unit_of};

/// Measures the cases with both builds, and prints the table. Fails if a measurement fails.
pub(super) fn compare(
    baseline: &Path,
    cases: &[&Case],
    options: &TableOptions,
) -> Result<(), Box<dyn Error>> {
    if options.rounds < 2 {
        return Err("--baseline requires --rounds 2 or more".into());
    }
    let programs = [&std::env::current_exe()?, baseline];
    println!("{:30} {:>10} {:>10}     ratio  standard error", "", "this build", "baseline");
    for case in cases {
        // The lines of output, by program and round.
        let mut results = [Vec::new(), Vec::new()];
        for round in 0..options.rounds {
            for position in [round % 2, 1 - round % 2] {
                let program = programs[position];
                let lines = run(program, case, NAME, options)
                    .map_err(|error| format!("{}, {}: {error}", program.display(), case.args))?;
                results[position].push(lines);
            }
        }
        for (name, field) in case.rows {
            let row = format_row(&results, field).ok_or(format!("a result lacks {field}"))?;
            println!("{name:30} {row}");
        }
    }
    Ok(())
}

/// Returns the medians of one field for both builds, and their ratio.
fn format_row(results: &[Vec<Vec<Value>>; 2], field: &str) -> Option<String> {
    let of_round = |lines: &Vec<Value>| {
        Some(median(lines.iter().filter_map(|line| line[field].as_f64()))).filter(|it| !it.is_nan())
    };
    let new: Vec<f64> = results[0].iter().map(of_round).collect::<Option<_>>()?;
    let old: Vec<f64> = results[1].iter().map(of_round).collect::<Option<_>>()?;
    let (ratio, error) = mean_ratio(&new, &old);
    let (new, old, unit) = (short(median(new)), short(median(old)), unit_of(field));
    Some(format!("{new:>10} {old:>10} {unit:2}  {ratio:.3}  {error:.3}"))
}

/// Returns the geometric mean of the ratios, and its standard error.
fn mean_ratio(new: &[f64], old: &[f64]) -> (f64, f64) {
    let logarithms: Vec<f64> = new.iter().zip(old).map(|(new, old)| (new / old).ln()).collect();
    let count = logarithms.len() as f64;
    let mean = logarithms.iter().sum::<f64>() / count;
    let variance = logarithms.iter().map(|it| (it - mean).powi(2)).sum::<f64>() / (count - 1.0);
    (mean.exp(), mean.exp() * (variance / count).sqrt())
}
