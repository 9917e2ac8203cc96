//! Tests of the time parser.

use super::*;

/// Reads a whole column, and returns its first time in UTC.
fn first(values: &[&str], options: TimeOptions) -> Result<String, TimeErrorKind> {
    let mut column = TimeColumn::new(options);
    for (line, value) in (1..).zip(values) {
        column.observe(line, value).map_err(|error| error.kind)?;
    }
    let time = column.milliseconds(1, values[0]).map_err(|error| error.kind)?;
    Ok(Timestamp::from_millisecond(time).expect("the time is in the calendar").to_string())
}

fn detect(values: &[&str]) -> Result<String, TimeErrorKind> {
    first(values, TimeOptions::default())
}

#[test]
fn usual_spellings_are_read() {
    let afternoon = "2024-03-04T15:30:00Z|2024-03-04 15:30|2024-03-04 21:00:00 +05:30|2024-03-04 15:30:00 UTC|\
        20240304T153000Z|20240304T153000|2024-03-04 16:30:00+01|2024-03-04 10:30:00 -0500 EST|2024/3/4 15:30|\
        Mon, 4 Mar 2024 10:30:00 -0500 (EST)|Mon, 04 Mar 2024 15:30:00 GMT|[04/Mar/2024:16:30:00 +0100]|\
        Mon Mar  4 15:30:00 2024|Mon Mar 04 16:30:00 +0100 2024|Mon Mar 04 2024 16:30:00 GMT+0100 (Central Europe)|\
        March 4th, 2024 at 3:30\u{202f}PM|04-MAR-24 03.30.00.000 p.m.|04.03.2024 15:30|4.3.24, 15:30|202403041530|\
        15:30 2024-03-04|3:30 PM 04-Mar-2024|10:30 04-Mar-2024 -0500|\
        20240304153000|1709566200|1709566200000|1709566200000000|1709566200000000000|1.7095662E9|45355.6458333333";
    for text in afternoon.split('|') {
        assert_eq!(detect(&[text]).as_deref(), Ok("2024-03-04T15:30:00Z"), "{text}");
    }
    for text in ["20240304", "2024-03-04", "4 March 2024", "45355", "Mar 4, 2024 12 AM", "2024年3月4日"] {
        assert_eq!(detect(&[text]).as_deref(), Ok("2024-03-04T00:00:00Z"), "{text}");
    }
    for text in ["1709566200.123", "1709566200123456", "2024-03-04 15:30:00,1239"] {
        assert_eq!(detect(&[text]).as_deref(), Ok("2024-03-04T15:30:00.123Z"), "{text}");
    }
    for text in ["June", "2024-02-30", "Mar 4 15:30:00", "15:30", "2024-03-04 13:00 PM", "1.70957E+12", "4 Mar 2024 5"]
    {
        assert_eq!(detect(&[text]), Err(TimeErrorKind::Invalid), "{text}");
    }
}

#[test]
fn column_settles_order_and_unit_or_is_refused() {
    for (values, expected) in [
        (&["03/04/2024", "13/04/2024"][..], Ok("2024-04-03T00:00:00Z")),
        (&["3/4/24", "3/14/24"], Ok("2024-03-04T00:00:00Z")),
        (&["03/03/2024"], Ok("2024-03-03T00:00:00Z")),
        (&["86400", "1709566200"], Ok("1970-01-02T00:00:00Z")),
        (&["03/04/2024", "05/06/2024"], Err(TimeErrorKind::AmbiguousOrder)),
        (&["24/03/04"], Err(TimeErrorKind::AmbiguousOrder)),
        (&["13/04/2024", "04/13/2024"], Err(TimeErrorKind::Inconsistent(1))),
        (&["1709566200", "1709566200000"], Err(TimeErrorKind::Inconsistent(1))),
        (&["2024-03-04 03:30 +01:00 PM"], Err(TimeErrorKind::Invalid)),
        (&["2024"], Err(TimeErrorKind::AmbiguousUnit)),
        (&["2024030415"], Err(TimeErrorKind::AmbiguousUnit)),
        (&["20240230", "20240304"], Err(TimeErrorKind::Invalid)),
        (&["2024-03-04 15:30 IST"], Err(TimeErrorKind::AmbiguousZone)),
    ] {
        assert_eq!(detect(values), expected.map(str::to_owned), "{values:?}");
    }
}

#[test]
fn stated_format_overrides_detection() {
    for (format, text, expected) in [
        ("mdy", "03.04.2024", "2024-03-04T00:00:00Z"),
        ("dmy", "03/04/2024", "2024-04-03T00:00:00Z"),
        ("unix-ms", "1500", "1970-01-01T00:00:01.5Z"),
        ("%Y%m%d%H", "2024030415", "2024-03-04T15:00:00Z"),
        ("%d|%m|%Y %H%M %z", "04|03|2024 1630 +0100", "2024-03-04T15:30:00Z"),
    ] {
        let options = TimeOptions { format: Some(format.parse().unwrap()), ..TimeOptions::default() };
        assert_eq!(first(&[text], options).as_deref(), Ok(expected), "{format}");
    }
}

#[test]
fn stated_date_order_never_gives_unix_time() {
    let options = TimeOptions { format: Some("dmy".parse().unwrap()), ..TimeOptions::default() };
    assert!(matches!(first(&["130320241030"], options), Err(TimeErrorKind::Mismatch(_))));
}

#[test]
fn clock_changes_are_refused_unless_resolved() {
    let read = |zone, text, clock_change| {
        first(&[text], TimeOptions { format: None, zone: Some(parse_zone(zone).unwrap()), clock_change })
    };
    let london = "GMT0BST,M3.5.0/1,M10.5.0";
    assert_eq!(read(london, "2024-07-01 12:00", None).unwrap(), "2024-07-01T11:00:00Z");
    assert_eq!(read(london, "2024-03-31 01:30", None), Err(TimeErrorKind::Skipped));
    assert_eq!(read(london, "2024-10-27 01:30", None), Err(TimeErrorKind::Repeated));
    assert_eq!(read(london, "2024-10-27 01:30 BST", None).unwrap(), "2024-10-27T00:30:00Z");
    assert_eq!(read(london, "2024-10-27 01:30", Some(ClockChange::Later)).unwrap(), "2024-10-27T01:30:00Z");
    assert_eq!(read("UTC+2", "2024-07-01 12:00", None).unwrap(), "2024-07-01T10:00:00Z");
}
