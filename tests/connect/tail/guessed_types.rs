//! A type that the source has guessed for a CSV column costs no row.

use headwater::connect::tail::TailFormat;

use crate::support::{LONG, header, records, values};
use crate::tail::{Logs, warnings};

/// Lets the source guess from `first`, and appends `later`. Returns the later records, the dead letters and the alerts.
fn read_later(first: &str, later: &str) -> (Vec<String>, Vec<String>, String) {
    let logs = Logs::new();
    let source = || logs.source("a.csv").format(TailFormat::Csv).column_type("id", "number");
    logs.append("a.csv", first);
    let count = logs.run(source()).len();
    let mut alerts = logs.broker.alerts().unwrap();
    logs.append("a.csv", later);
    let pipeline = logs.start_with_dead_letters(source());
    let rows = logs.caught_up(&pipeline).split_off(count);
    pipeline.stop(LONG).unwrap();
    (rows, values(&logs.broker, "dead"), warnings(&logs, &mut alerts))
}

#[test]
fn cell_that_does_not_fit_a_guessed_type_stays_text() {
    let (rows, dead, _) =
        read_later("id,zip,ok\n1,90210,true\n", "2,02134,maybe\nx,1,true\n03,A-77,NA\n4,10115,false\n");
    let expected = [
        r#"{"id":2,"zip":"02134","ok":"maybe"}"#,
        r#"{"id":3,"zip":"A-77","ok":null}"#,
        r#"{"id":4,"zip":10115,"ok":false}"#,
    ];
    assert_eq!(rows, expected);
    assert_eq!(dead, ["x,1,true"]);
}

#[test]
fn only_a_row_with_a_cell_that_stays_text_is_marked() {
    let logs = Logs::new();
    let source = || logs.source("a.csv").format(TailFormat::Csv);
    logs.append("a.csv", "zip,name\n90210,a\n");
    logs.run(source());
    logs.append("a.csv", "02134,b\n10115,007\n");
    logs.run(source());
    let marks = Vec::from_iter(records(&logs.broker, "logs").iter().map(|it| header(it, "hw-text")));
    assert_eq!(marks, [None, Some(r#"["zip"]"#.to_owned()), None]);
}

#[test]
fn mark_follows_a_cell_that_a_transform_moves() {
    let logs = Logs::new();
    let source = || logs.source("a.csv").format(TailFormat::Csv);
    logs.append("a.csv", "zip,name\n90210,a\n");
    logs.run(source());
    logs.append("a.csv", "02134,b\n");
    let pipeline = logs.broker.source("logs", source()).transform(|_, mut record| {
        record.value = Some(br#"{"code":"02134","zip":"b","month":"03"}"#.into());
        Ok(Some(record))
    });
    logs.caught_up(&pipeline.start().unwrap());
    assert_eq!(header(&records(&logs.broker, "logs")[1], "hw-text").unwrap(), r#"["zip","code"]"#);
}

#[test]
fn unclosed_quote_does_not_take_a_row_that_misfits_a_guess() {
    let (rows, dead, _) = read_later("id,zip,name\n1,90210,a\n", "9,1,\"x\n2,02134,\"b\"\n");
    assert_eq!(rows, [r#"{"id":2,"zip":"02134","name":"b"}"#]);
    assert_eq!(dead, ["9,1,\"x"]);
}

#[test]
fn stray_quotes_in_a_column_of_guessed_numbers_make_a_dead_letter() {
    let (rows, dead, _) = read_later("id,size\n1,5\n", "9,\"7\n2,6\n3,12\"\n");
    assert_eq!(rows, [""; 0]);
    assert_eq!(dead, ["9,\"7\n2,6\n3,12\""]);
}

#[test]
fn cell_of_several_lines_with_delimiters_raises_no_alert() {
    let (rows, _, warnings) = read_later("n,address,id\n1,a,1\n", "2,\"Main St\nBoston, MA\",2\n");
    assert_eq!(rows, [r#"{"n":2,"address":"Main St\nBoston, MA","id":2}"#]);
    assert_eq!(warnings, "");
}
