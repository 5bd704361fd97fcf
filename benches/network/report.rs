//! The table of `--production`.

use crate::figures::{Figures, median_ratio};
use crate::median::median;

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
        print!(" {:>9}", "of leader");
        self.systems.iter().for_each(|name| print!("  / {name}"));
        println!();
        for (&(size, k), case) in self.cases.iter().zip(self.figures) {
            println!();
            for (name, rounds) in self.systems.iter().zip(case) {
                print!(
                    "{size:>8} B {k:>11}  {name:<14} {:>9.0} {:>8.2} {:>8.2} {:>7.1}",
                    median(rounds.iter().map(|round| round.commits_per_second)),
                    median(rounds.iter().map(|round| round.p50_us / 1e3)),
                    median(rounds.iter().map(|round| round.p99_us / 1e3)),
                    median(rounds.iter().map(|round| round.cpu_us)),
                );
                print!(" {:>9.1}", median(rounds.iter().map(|round| round.leader_cpu_us)));
                for (other, other_rounds) in self.systems.iter().zip(case) {
                    print!("{:>1$.2}", median_ratio(rounds, other_rounds), other.len() + 4);
                }
                println!();
            }
        }
    }
}
