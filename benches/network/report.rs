//! The table and the plot of `--production`.

use crate::figures::{Figures, median, median_ratio};

pub const KONTIKI: &str = "kontiki";
pub const KONTIKI_WITH_IDS: &str = "kontiki+ids";
pub const OPENRAFT: &str = "openraft";

/// The plot shows the cases with values of this size in bytes.
pub const PLOTTED_SIZE: usize = 64;

/// The name, label and color of each system in the plot.
const BARS: [(&str, &str, &str); 3] = [
    (KONTIKI, "Kontiki", "#2f81f7"),
    (KONTIKI_WITH_IDS, "Kontiki with request ids", "#2da49a"),
    (OPENRAFT, "openraft", "#9aa1a9"),
];

/// A gray that is readable on white and on black.
const TEXT_COLOR: &str = "#737c87";

// The layout of the plot, in pixels.
const LABEL_WIDTH: usize = 160;
const PANEL_WIDTH: usize = 190;
const LONGEST_BAR: f64 = 115.0;
const FIRST_ROW: usize = 62;
const ROW_HEIGHT: usize = 24;

/// The results of all rounds.
pub struct Report<'a> {
    pub systems: Vec<&'a str>,
    /// Size of a value in bytes, and number of outstanding requests.
    pub cases: &'a [(usize, usize)],
    /// Indexed by case, system and round.
    pub figures: &'a [Vec<Vec<Figures>>],
}

impl Report<'_> {
    /// Prints a row for each case and system. A column `/ NAME` contains the commits per second
    /// relative to this system.
    pub fn print_table(&self) {
        print!("{:>10} {:>11}  {:<14}", "value", "outstanding", "system");
        print!(" {:>9} {:>8} {:>8} {:>7}", "commits/s", "p50 ms", "p99 ms", "CPU us");
        self.systems.iter().for_each(|name| print!("  / {name}"));
        println!();
        for (&(size, k), case) in self.cases.iter().zip(self.figures) {
            println!();
            for (name, rounds) in self.systems.iter().zip(case) {
                print!(
                    "{size:>8} B {k:>11}  {name:<14} {:>9.0} {:>8.2} {:>8.2} {:>7.1}",
                    median(rounds, |round| round.commits_per_second),
                    median(rounds, |round| round.p50_us / 1e3),
                    median(rounds, |round| round.p99_us / 1e3),
                    median(rounds, |round| round.cpu_us),
                );
                for (other, other_rounds) in self.systems.iter().zip(case) {
                    print!("{:>1$.2}", median_ratio(rounds, other_rounds), other.len() + 4);
                }
                println!();
            }
        }
    }

    /// Returns a bar chart of the commits per second as SVG. Each case has a panel with its own
    /// linear scale, because the rates of the cases differ by orders of magnitude.
    pub fn plot(&self) -> String {
        let bars: Vec<_> = BARS
            .into_iter()
            .filter_map(|(name, label, color)| {
                Some((self.systems.iter().position(|system| *system == name)?, label, color))
            })
            .collect();
        let cases = self.cases.iter().zip(self.figures);
        let panels: Vec<_> = cases.filter(|((size, _), _)| *size == PLOTTED_SIZE).collect();
        let width = LABEL_WIDTH + PANEL_WIDTH * panels.len().max(2);
        let top = |row: usize| FIRST_ROW + ROW_HEIGHT * row;
        let height = top(bars.len());
        let text =
            |x: usize, y: usize, text: &str| format!(r#"<text x="{x}" y="{y}">{text}</text>"#);
        let mut lines = vec![
            format!(
                r#"<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="13" fill="{TEXT_COLOR}">"#
            ),
            format!(
                r#"<text x="0" y="18" font-size="14" font-weight="bold">Commits per second: three nodes, logs on disk, values of {PLOTTED_SIZE} bytes</text>"#
            ),
        ];
        lines.extend(bars.iter().enumerate().map(|(row, bar)| text(0, top(row) + 13, bar.1)));
        for (panel, (&(_, k), case)) in panels.into_iter().enumerate() {
            let left = LABEL_WIDTH + PANEL_WIDTH * panel;
            lines.push(text(left, FIRST_ROW - 10, &format!("{} pending", with_commas(k as u64))));
            let rate = |system: usize| median(&case[system], |round| round.commits_per_second);
            let highest = bars.iter().map(|bar| rate(bar.0)).fold(1.0, f64::max);
            for (row, &(system, _, color)) in bars.iter().enumerate() {
                let length = (rate(system) / highest * LONGEST_BAR).round() as usize;
                let y = top(row);
                lines.push(format!(
                    r#"<rect x="{left}" y="{y}" width="{length}" height="17" fill="{color}"/>"#
                ));
                lines.push(text(left + length + 6, y + 13, &with_commas(rounded(rate(system)))));
            }
        }
        lines.join("\n") + "\n</svg>\n"
    }
}

/// Rounds to three significant digits.
fn rounded(rate: f64) -> u64 {
    let unit = 10f64.powf((rate.log10().floor() - 2.0).max(0.0));
    ((rate / unit).round() * unit) as u64
}

fn with_commas(number: u64) -> String {
    match number {
        0..1_000 => number.to_string(),
        _ => format!("{},{:03}", with_commas(number / 1_000), number % 1_000),
    }
}
