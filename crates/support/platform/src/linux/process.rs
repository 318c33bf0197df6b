//! Reads the usage of a process from `/proc`.

use std::fs::read_to_string;
use std::time::Duration;

use rustix::param::clock_ticks_per_second;

use crate::usage::ProcessUsage;

/// Fields of `/proc/PID/stat`, numbered as in `proc_pid_stat(5)`.
const USER_TIME: usize = 14;
const SYSTEM_TIME: usize = 15;
const START_TIME: usize = 22;

/// `None` if the process does not exist.
pub fn process_usage(pid: u32) -> Option<ProcessUsage> {
    // `/proc` may belong to another PID namespace, in which this process has another number.
    let name = if pid == std::process::id() { "self".to_owned() } else { pid.to_string() };
    let stat = read_to_string(format!("/proc/{name}/stat")).ok()?;
    let status = read_to_string(format!("/proc/{name}/status")).ok()?;
    let number = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        line.split_whitespace().next()?.parse::<u64>().ok()
    };
    let since_boot = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    Some(ProcessUsage {
        cpu: time(&stat, USER_TIME)? + time(&stat, SYSTEM_TIME)?,
        age: Duration::try_from(since_boot).ok()?.saturating_sub(time(&stat, START_TIME)?),
        resident_bytes: number("VmRSS:")? * 1024,
        threads: number("Threads:")?,
    })
}

fn time(stat: &str, field: usize) -> Option<Duration> {
    // The second field is the name of the program in parentheses, which may contain spaces.
    let (_, from_third) = stat.rsplit_once(')')?;
    let ticks: u64 = from_third.split_whitespace().nth(field - 3)?.parse().ok()?;
    Some(Duration::from_millis(ticks * 1000 / clock_ticks_per_second()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_process_can_contain_spaces_and_parentheses() {
        let stat = "7 (a) b (c) S 1 7 7 0 -1 4194560 100 0 0 0 12 34 0 0 20 0 1 0 5 6 7";
        let times = [USER_TIME, SYSTEM_TIME, START_TIME].map(|field| time(stat, field).unwrap());
        assert_eq!(times, [120, 340, 50].map(Duration::from_millis));
    }
}
