//! The topic `$delayed/<seconds>/<topic>`.

const PREFIX: &str = "$delayed/";
/// As in EMQX, a number from this one on is a Unix time. It is also the longest delay, 497 days.
const MAX_DELAY_S: u64 = 42_949_670;

/// Returns the Unix time in milliseconds at which the message is due, and its real topic. `None`
/// for any other topic, and if the delay is invalid.
#[inline]
pub fn split_delayed(topic: &str, now_ms: fn() -> u64) -> Option<(u64, &str)> {
    let (number, topic) = topic.strip_prefix(PREFIX)?.split_once('/')?;
    let seconds: u64 = number.parse().ok().filter(|_| !number.starts_with('+'))?;
    let now_ms = now_ms();
    let start_ms = if seconds < MAX_DELAY_S { now_ms } else { 0 };
    let due_ms = seconds.checked_mul(1000)? + start_ms;
    // A time that is long past was probably meant as a delay.
    (due_ms.abs_diff(now_ms) < MAX_DELAY_S * 1000).then_some((due_ms.max(now_ms), topic))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_is_a_delay_or_a_unix_time() {
        const NOW: u64 = 1_700_000_000_000;
        let split = |topic| split_delayed(topic, || NOW);
        assert_eq!(split("$delayed/15/a/b"), Some((NOW + 15_000, "a/b")));
        assert_eq!(split("$delayed/1700000060//a"), Some((NOW + 60_000, "/a")));
        assert_eq!(split("$delayed/1699999999/a"), Some((NOW, "a")));
        for topic in [
            "a/1/b",
            "$delayed/1",
            "$delayed//a",
            "$delayed/+1/a",
            "$delayed/-1/a",
            "$delayed/1.5/a",
            "$delayed/42949670/a",
            "$delayed/1700000060000/a",
            "$delayed/18446744073709551615/a",
        ] {
            assert_eq!(split(topic), None, "{topic}");
        }
    }
}
