//! Imitates other programs that use all CPU cores.

use std::error::Error;

/// Starts an endless loop on each core that this process may use. The loops are pinned. Otherwise
/// two of them sometimes share a core, and leave another one to the measured system.
#[cfg(target_os = "linux")]
pub fn occupy() -> Result<(), Box<dyn Error>> {
    use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};

    let this_thread = nix::unistd::Pid::from_raw(0);
    let allowed = sched_getaffinity(this_thread)?;
    for core in (0..CpuSet::count()).filter(|&core| allowed.is_set(core) == Ok(true)) {
        let mut only_this_core = CpuSet::new();
        only_this_core.set(core)?;
        // The new thread inherits the affinity.
        sched_setaffinity(this_thread, &only_this_core)?;
        std::thread::spawn(|| {
            loop {
                std::hint::black_box(());
            }
        });
    }
    Ok(sched_setaffinity(this_thread, &allowed)?)
}

#[cfg(not(target_os = "linux"))]
pub fn occupy() -> Result<(), Box<dyn Error>> {
    Err("--busy requires Linux".into())
}
