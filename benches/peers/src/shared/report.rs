//! The tables and the plot.

use super::figures::median;
use super::load::{Case, Load, Sample, VALUE_BYTES};

/// The name, label and color of each system in the plot.
const BARS: [(&str, &str, &str); 4] = [
    ("kontiki", "Kontiki", "#2f81f7"),
    ("hiqlite", "hiqlite", "#9aa1a9"),
    ("etcd", "etcd", "#9aa1a9"),
    ("openraft", "bare openraft", "#9aa1a9"),
];

/// A gray that is readable on white and on black.
const TEXT_COLOR: &str = "#737c87";

// The layout of the plot, in pixels.
const LABEL_WIDTH: usize = 110;
const PANEL_WIDTH: usize = 200;
const LONGEST_BAR: f64 = 125.0;
const FIRST_ROW: usize = 62;
const ROW_HEIGHT: usize = 24;

/// The results of all systems for one load. The first row is that of Kontiki.
pub struct Table {
    pub load: Load,
    pub rows: Vec<Row>,
}

pub struct Row {
    pub system: &'static str,
    pub rounds: Vec<Sample>,
}

impl Table {
    /// The last columns contain the rate of Kontiki relative to the system of the row: the median,
    /// and the range of the rounds.
    pub fn print(&self) {
        let title = self.load.to_string();
        println!("\n{title:20} per second   p50 ms   p99 ms   kontiki / system");
        for (index, Row { system, rounds }) in self.rows.iter().enumerate() {
            print!(
                "{system:20} {:10.0} {:8.2} {:8.2}",
                median(rounds, Sample::per_second),
                median(rounds, |round| round.p50.as_secs_f64() * 1e3),
                median(rounds, |round| round.p99.as_secs_f64() * 1e3),
            );
            if index > 0 {
                let pairs = self.rows[0].rounds.iter().zip(rounds);
                let mut ratios =
                    Vec::from_iter(pairs.map(|(a, b)| a.per_second() / b.per_second()));
                ratios.sort_by(f64::total_cmp);
                let (lowest, highest) = (ratios[0], ratios[ratios.len() - 1]);
                print!(" {:8.2} ({lowest:.2} to {highest:.2})", median(&ratios, |ratio| *ratio));
            }
            println!();
        }
    }

    fn rate(&self, system: &str) -> f64 {
        let row = self.rows.iter().find(|row| row.system == system).expect("a measured system");
        median(&row.rounds, Sample::per_second)
    }
}

/// Returns a bar chart of the puts per second as SVG. Each number of clients has a panel with its
/// own linear scale, because their rates differ by orders of magnitude.
pub fn plot(tables: &[Table]) -> String {
    let panels = Vec::from_iter(tables.iter().filter(|table| table.load.case == Case::Put));
    let width = LABEL_WIDTH + PANEL_WIDTH * panels.len();
    let top = |row: usize| FIRST_ROW + ROW_HEIGHT * row;
    let height = top(BARS.len());
    let text = |x: usize, y: usize, text: &str| format!(r#"<text x="{x}" y="{y}">{text}</text>"#);
    let mut lines = vec![
        format!(
            r#"<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="13" fill="{TEXT_COLOR}">"#
        ),
        format!(
            r#"<text x="0" y="18" font-size="14" font-weight="bold">Puts per second: three nodes, synced logs, values of {VALUE_BYTES} bytes</text>"#
        ),
    ];
    lines.extend(BARS.iter().enumerate().map(|(row, bar)| text(0, top(row) + 13, bar.1)));
    for (panel, table) in panels.into_iter().enumerate() {
        let left = LABEL_WIDTH + PANEL_WIDTH * panel;
        let title = match table.load.clients {
            1 => "1 client".to_string(),
            clients => format!("{} clients", with_commas(clients as u64)),
        };
        lines.push(text(left, FIRST_ROW - 10, &title));
        let highest = BARS.iter().map(|bar| table.rate(bar.0)).fold(1.0, f64::max);
        for (row, (system, _, color)) in BARS.into_iter().enumerate() {
            let (rate, y) = (table.rate(system), top(row));
            let length = (rate / highest * LONGEST_BAR).round().max(1.0) as usize;
            lines.push(format!(
                r#"<rect x="{left}" y="{y}" width="{length}" height="17" fill="{color}"/>"#
            ));
            lines.push(text(left + length + 6, y + 13, &with_commas(rounded(rate))));
        }
    }
    lines.join("\n") + "\n</svg>\n"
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
