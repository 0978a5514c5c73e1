//! Timestamps in UTC with milliseconds, in a form that sorts by time.

use crate::{clock, duration};

/// Milliseconds since 1970.
pub(super) fn now_ms() -> u64 {
    clock::wall_ms()
}

/// Milliseconds since 1970 as `2026-11-24 20:54:11.123Z`.
pub(super) fn format(wall_ms: u64) -> String {
    let (year, month, day) = date_of(wall_ms / 86_400_000);
    let (seconds, ms) = (wall_ms / 1000 % 86_400, wall_ms % 1000);
    let (hour, minute, second) = (seconds / 3600, seconds / 60 % 60, seconds % 60);
    format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02}.{ms:03}Z")
}

/// Parses a timestamp of [`format()`], which may end after any part from the day on, or a duration
/// before now. Returns milliseconds since 1970.
pub(super) fn parse(text: &str) -> Result<u64, String> {
    if let Ok(ago) = duration::parse(text) {
        return Ok(now_ms().saturating_sub(duration::to_ms(ago)));
    }
    let text = text.trim_end_matches('Z').replace('T', " ");
    // Timestamps sort by time, so a binary search finds the first one that begins with the text.
    let (mut first, mut last) = (0, 1 << 47);
    while first < last {
        let middle = u64::midpoint(first, last);
        match format(middle) < text {
            true => first = middle + 1,
            false => last = middle,
        }
    }
    match matches!(text.len(), 10 | 13 | 16 | 19 | 21..) && format(first).starts_with(&text) {
        true => Ok(first),
        false => {
            Err("expected a time in UTC, such as '2026-11-24 20:54', or an age, such as 2h".into())
        }
    }
}

/// Year, month and day for a number of days since 1970-01-01.
///
/// Algorithm: <https://howardhinnant.github.io/date_algorithms.html#civil_from_days>. It starts
/// years in March, so that the leap day is the last day of a year. An era is 400 years, which are
/// 146,097 days. From 0000-03-01 to 1970-01-01, there are 719,468 days.
pub(super) fn date_of(day: u64) -> (i32, u8, u8) {
    let day = day + 719_468;
    let (era, day) = (day / 146_097, day % 146_097);
    let year = (day - day / 1460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    let day = day - (153 * month + 2) / 5 + 1;
    let month = if month < 10 { month + 3 } else { month - 9 };
    let year = year + era * 400 + u64::from(month <= 2);
    let small = |number| u8::try_from(number).expect("months and days are below 32");
    let year = i32::try_from(year).expect("2^64 milliseconds are 600 million years");
    (year, small(month), small(day))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_follow_the_calendar() {
        for (ms, expected) in [
            (0, "1970-01-01 00:00:00.000Z"),
            (951_782_399_999, "2000-02-28 23:59:59.999Z"),
            (951_782_400_000, "2000-02-29 00:00:00.000Z"),
            (1_795_553_651_123, "2026-11-24 20:54:11.123Z"),
            (4_107_542_400_000, "2100-03-01 00:00:00.000Z"),
        ] {
            assert_eq!(format(ms), expected);
            assert_eq!(parse(expected), Ok(ms));
        }
    }

    #[test]
    fn times_are_dates_with_optional_parts_or_ages() {
        assert_eq!(parse("2000-02-29"), Ok(951_782_400_000));
        assert_eq!(parse("2026-11-24T20:54Z"), Ok(1_795_553_640_000));
        assert!(parse("2h").unwrap() <= now_ms() - 7_200_000);
        for wrong in [
            "",
            "2026",
            "2026-02-29",
            "2026-11-24 1",
            "2026-11-24 20:54+01:00",
            "today",
        ] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }
}
