//! Tests of the JSON reader.

use std::io::BufReader;

use super::*;

/// Reads `text` with several buffer sizes, which must agree, and returns the records joined by `|`.
fn read(text: &str, layout: &JsonLayout) -> Result<String, String> {
    let with_buffer = |capacity| {
        let input = BufReader::with_capacity(capacity, text.as_bytes());
        let (mut reader, mut records) = (JsonReader::new(input, layout.clone(), 100_000), Vec::new());
        while let Some(record) = reader.next_record().map_err(|error| error.to_string())? {
            records.push(record.text.to_owned());
        }
        Ok(records.join("|"))
    };
    let result = with_buffer(4096);
    assert_eq!(with_buffer(3), result, "{text}");
    result
}

#[test]
fn layouts_are_detected() {
    for (text, expected) in [
        ("", ""),
        ("[]", ""),
        (" {\"a\": 1.10} \r\n\n\u{feff}{\"a\": 2}\n\u{a0}\n\"x y\"\n7", "{\"a\": 1.10}|{\"a\": 2}|\"x y\"|7"),
        ("[{\"a\": 12345678901234567890123}, 1e400,\"]\"]\n", "{\"a\":12345678901234567890123}|1e400|\"]\""),
        ("[\n  {\n    \"a\": \"b \\\" }\\\\\"\n  },\n  null\n]\n", "{\"a\":\"b \\\" }\\\\\"}|null"),
        ("{\n \"a\": [1, 2]\n}{\"a\":3}\x1e{}", "{\"a\":[1,2]}|{\"a\":3}|{}"),
        ("[1, 2]\n[3]\n", "[1, 2]|[3]"),
    ] {
        assert_eq!(read(text, &JsonLayout::Detect).as_deref(), Ok(expected));
    }
    assert_eq!(read("[1, 2]\n", &JsonLayout::PreferValues).unwrap(), "[1, 2]");
    assert_eq!(read("[1,\n2]\n", &JsonLayout::PreferValues).unwrap(), "1|2");
    assert_eq!(read("[1,\n2]\n", &JsonLayout::Values).unwrap(), "[1,2]");
}

#[test]
fn path_selects_the_array_of_each_value() {
    let layout = JsonLayout::Elements(vec!["a".into(), "b".into()]);
    let pages = r#"{"b":[0],"a":{"n":1,"b":[1,2],"c":"}"},"z":[]} {"a":{"b":[3]}}"#;
    assert_eq!(read(pages, &layout).unwrap(), "1|2|3");
    for (text, expected) in
        [(r#"{"a":{"c":[1]}}"#, "no array"), (r#"{"a":{"b":[],"b":[1]}}"#, "duplicate"), (r#"{"a":{"b":[]}"#, "trunc")]
    {
        assert!(read(text, &layout).unwrap_err().contains(expected), "{text}");
    }
}

#[test]
fn errors_name_the_line_and_the_cause() {
    let unclosed = format!("{{\"a\":1\n{}", "{\"a\":2}\n".repeat(50_000));
    let (deep, long) =
        ("[".repeat(DEPTH_MAX + 2) + &"]".repeat(DEPTH_MAX + 2), format!("[\n[{}1]]", "-1.5,".repeat(30_000)));
    for (text, expected) in [
        ("id,name\n", "line 1: invalid JSON: expected value at column 1"),
        ("1\n2 3\n", "line 2: invalid JSON: trailing characters at column 3"),
        ("{}\n{\"a\":NaN}", "line 2: invalid JSON: expected value at column 6; JSON has no NaN"),
        ("{\"a\":-Infinity}", "no NaN or Infinity"),
        ("// note\n{}", "no comments"),
        ("[1,\n2,\n]", "line 3: invalid JSON: trailing comma"),
        ("{\"a\":1,}", "trailing comma"),
        ("[1,,2]", "expected value at column 4"),
        ("[{},\n{}", "line 2: invalid JSON: the input ends"),
        ("{}\n{\"a\":", "line 2: invalid JSON: the input ends"),
        ("{\"a\":\"b\n{}\n", "line 1: invalid JSON: a string has no closing quote"),
        ("[\n1]\n[2]", "line 3: more text follows"),
        (&unclosed, "line 1: invalid JSON: expected `,` or `}` at line 2 column 1"),
        (&deep, "deeper than the limit of 1000"),
        (&long, "line 2: the JSON value is longer than the limit of 100000"),
    ] {
        let error = read(text, &JsonLayout::Detect).unwrap_err();
        assert!(error.contains(expected), "{expected}: {error}");
    }
}
