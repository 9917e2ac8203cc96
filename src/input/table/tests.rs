//! Tests of the table reader, from a file's text to JSON.

use std::io::Read;

use crate::input::error::InputError;
use crate::input::table::encoder::RowEncoder;
use crate::input::table::layout::Layout;
use crate::input::table::options::{ColumnType, DecimalMark, Quote, TableOptions};
use crate::input::table::plan::Plan;
use crate::input::table::source::Source;
use crate::input::table::split::{MAX_COLUMNS, MAX_ROW_BYTES, RawRow, split_row};

const PEOPLE: &str = r#"{"id":1,"name":"Ann"}{"id":2,"name":"Bob"}"#;

/// Returns the JSON objects of all rows, and the notes.
fn read_source(source: &Source<'_>, options: &TableOptions) -> Result<(String, String), InputError> {
    let (plan, mut json) = (Plan::scan(source, options)?, Vec::new());
    plan.read(source, |row| {
        row.write_json(&mut json);
        Ok::<(), InputError>(())
    })?;
    Ok((String::from_utf8_lossy(&json).into_owned(), plan.notes.join("\n")))
}

fn read_with(text: &str, configure: impl FnOnce(&mut TableOptions)) -> Result<(String, String), InputError> {
    let mut options = TableOptions::default();
    configure(&mut options);
    read_source(&Source::Text(&|| Ok(Box::new(text.as_bytes()) as Box<dyn Read>)), &options)
}

/// Returns the JSON objects of all rows, or the error message.
fn json_with(text: &str, configure: impl FnOnce(&mut TableOptions)) -> String {
    read_with(text, configure).map_or_else(|error| error.to_string(), |(json, _)| json)
}

fn json(text: &str) -> String {
    json_with(text, |_| {})
}

/// Returns the values that `cells` have as one column of a file with semicolons.
fn column(cells: &[&str]) -> String {
    let rows: String = cells.iter().map(|cell| format!("x;{cell}\n")).collect();
    json(&format!("k;v\n{rows}")).replace(r#"{"k":"x","v":"#, "").replace('}', " ").trim_end().to_owned()
}

#[test]
fn punctuation_and_spacing_do_not_change_the_rows() {
    for text in [
        "id,name\n1,Ann\n2,Bob",
        "id;name\r\n1;Ann\r\n2;Bob\r\n",
        "id\tname\r1\tAnn\r2\tBob\r",
        "\u{feff}\"id\"|\"name\"\n\"1\"|\"Ann\"\n\"2\"|\"Bob\"\n",
        "sep=:\nid:name\n1:Ann\n2:Bob\n",
        "id\u{200b} , name\n1, \"Ann\" \n\u{a0}2 ,Bob\u{a0}\n",
        "\n\nid,name\n1,Ann\n  \n,\n2,Bob\n,,,\n\n",
        "id,name,\n1,Ann,\n2,Bob,\n",
        "id,name\n1,Ann,\n2,Bob,\n",
        "id,name,\n1,Ann\n2,Bob\n",
        ",id,,name\n,1,,Ann\n,2,,Bob\n",
    ] {
        assert_eq!(json(text), PEOPLE, "{text:?}");
    }
}

#[test]
fn rows_that_are_not_data_are_skipped_and_reported() {
    for (text, note) in [
        ("Staff\nid,name\n1,Ann\n2,Bob\n", "\"Staff\""),
        ("Staff,\n,\nid,name\n1,Ann\n2,Bob\n", "above line 3"),
        ("Staff, all sites\n\nid;name\n1;Ann\n2;Bob\n", "above line 3"),
        ("Exported:,2024-01-01\nid,name\n1,Ann\n2,Bob\n", "above line 2"),
        ("# one, two\n# three\nid,name\n1,Ann\n2,Bob\n", "above line 3"),
        ("```csv\nid,name\n1,Ann\n2,Bob\n```\n", "1 comment"),
        ("| id | name |\n|---|:--|\n| 1 | Ann |\n| 2 | Bob |\n", "skipped line 2"),
        ("id,name\n-,\n1,Ann\n2,Bob\n", "units"),
        ("id,name\n[kg],\n1,Ann\n2,Bob\n", "units"),
        ("id,name\n1,Ann\n\u{feff}id,name\n2,Bob\n", "1 repeated header"),
        ("id,name\n1,Ann\n# pause\n2,Bob\n(2 rows)\n", "2 comments"),
    ] {
        let (json, notes) = read_with(text, |_| {}).unwrap_or_else(|error| panic!("{text:?}: {error}"));
        assert_eq!(json, PEOPLE, "{text:?}");
        assert!(notes.contains(note), "{text:?}: {notes}");
    }
}

#[test]
fn cells_that_lose_characters_are_reported() {
    let (_, notes) = read_with("a,b\n1.5,x\n2-,'-' is a dash\n", |_| {}).unwrap();
    assert!(notes.contains("\"2-\" in line 3 is read as a negative number"), "{notes}");
    assert!(notes.contains("removed the formula guard of 1 cell"), "{notes}");
}

#[test]
fn unusual_headers_and_rows_are_kept() {
    for (text, expected) in [
        ("#,name\n#1,Ann\n", r##"{"#":"#1","name":"Ann"}"##),
        (",value\na,b\n", r#"{"column_1":"a","value":"b"}"#),
        ("a,a,a_2\n1,2,3\n", r#"{"a":1,"a_3":2,"a_2":3}"#),
        ("land,2020,2021\nDE,1,2\n", r#"{"land":"DE","2020":1,"2021":2}"#),
        ("x,y\nfoo,bar\n1,2\n", r#"{"x":"foo","y":"bar"}{"x":"1","y":"2"}"#),
        ("amount\n19,90\n5,25\n", r#"{"amount":19.90}{"amount":5.25}"#),
        ("note\nhi, you\nok\n", r#"{"note":"hi, you"}{"note":"ok"}"#),
        ("id,tags\n1,a;b;c\n2,d;e;f\n", r#"{"id":1,"tags":"a;b;c"}{"id":2,"tags":"d;e;f"}"#),
        ("a,b\n5\" nail,\"\"\"x\"\"\r\n\"\"\"\"y\"\n", r#"{"a":"5\" nail","b":"\"x\"\r\n\"\"y"}"#),
        ("id,name\n", ""),
        ("", ""),
    ] {
        assert_eq!(json(text), expected, "{text:?}");
    }
}

#[test]
fn malformed_and_ambiguous_files_name_the_line_and_the_remedy() {
    for (text, line, remedy) in [
        ("id,note\n1,\"a\r\nb\"\n2,\"5 inch\n3,ok\n", 4, "never closed"),
        ("id,note\n1,\"5 inch\n2,\"6 inch\n", 2, "--quote none"),
        ("a,b,c\n1,2,3\n4,5\n", 3, "--pad-rows"),
        ("a,b\r\r\n1,2\r\r\n3\r\r\n", 3, "found 1"),
        ("address\nMain St, Oslo, NO\nHigh St, York, UK\n", 1, "--delimiter none"),
        ("Home address\nMain St, Oslo, NO\nHigh St, York, UK\n", 1, "--delimiter none"),
        (",value\na,unknown\nb,1\nc,2\n", 1, "--skip-rows 0"),
        ("name,score,\nAnn,absent,late\nBob,1,\nCy,2,\n", 1, "--skip-rows 0"),
        ("Name:,Age:\nAnn,unknown\nBob,3\nCy,4\n", 1, "--skip-rows 0"),
        ("Places,\ncountry,capital\nPeru,Lima\n", 1, "--skip-rows 1"),
        ("a,b\n#1,2\n#3\n", 3, "found 1"),
        ("a,b\n1,2\n3,4,5\n", 3, "found 3"),
        ("a,b,c\n1,x,\n2,y,\n3,Lee, Ann,\n", 4, "found 4"),
        ("a,b\n1,2,3\n4,5,6\n", 2, "found 3"),
        ("1,Ann\n2,Bob\n", 1, "--no-header"),
        ("name\nLee, Ann\nRay, Bob\n", 1, "--delimiter none"),
        ("a,b\nx,1\ny,2\nTotal,3\n", 4, "--skip-footer 1"),
    ] {
        let message = json(text);
        assert!(message.starts_with(&format!("line {line}: ")) && message.contains(remedy), "{text:?}: {message}");
    }
}

#[test]
fn a_column_has_one_type_and_keeps_its_digits() {
    for (cells, expected) in [
        (&["02134", "80202"][..], r#""02134" "80202""#),
        (&["12E3", "5"], r#""12E3" "5""#),
        (&["12E3", "1.5e-3"], "12E3 1.5e-3"),
        (&["+4930123456"], r#""+4930123456""#),
        (&["192.168.100.200"], r#""192.168.100.200""#),
        (
            &["123456789012345678901234567890", "0.10000000000000000001"],
            "123456789012345678901234567890 0.10000000000000000001",
        ),
        (&["1.234,50", "1.200", "1\u{a0}000", ",5"], "1234.50 1200 1000 0.5"),
        (&["1,234.5", "12,34,567", "1'000", "+2"], "1234.5 1234567 1000 2"),
        (&["(5.25)", "3-", "\u{2212}1"], "-5.25 -3 -1"),
        (&["19,90", "5.25"], r#""19,90" "5.25""#),
        (&["1", "NA", "#DIV/0!", "\"\"", ""], "1 null null null null"),
        (&["DE", "NA", "\"\"", "", "\\N"], r#""DE" "NA" "" null null"#),
        (&["TRUE", "false", "NULL"], "true false null"),
        (&["true", "1"], r#""true" "1""#),
        (&["\"1\"", "\"2\""], r#""1" "2""#),
        (&["=\"2134\"", "\"=\"\"7\"\"\""], r#""2134" "7""#),
        (&["'=1+1", "''-2", "'90s"], r#""=1+1" "'-2" "'90s""#),
    ] {
        assert_eq!(column(cells), expected, "{cells:?}");
    }
}

#[test]
fn separator_without_evidence_leaves_the_text_unchanged() {
    assert_eq!(json("a;b\nx;1.234\n"), r#"{"a":"x","b":"1.234"}"#);
    assert_eq!(json("a,b\nx,\"1,234\"\n"), r#"{"a":"x","b":"1,234"}"#);
    assert_eq!(json("a,b\n\"1,5\",1.234\n"), r#"{"a":"1,5","b":1.234}"#);
    assert_eq!(
        json("a,b\nx,2\ny,\"2,4\"\nz,\"3,12\"\n"),
        r#"{"a":"x","b":"2"}{"a":"y","b":"2,4"}{"a":"z","b":"3,12"}"#
    );
    assert_eq!(json("a\tb\nx\t2\ny\t2,4\n"), r#"{"a":"x","b":"2"}{"a":"y","b":"2,4"}"#);
}

#[test]
fn prices_and_counts_show_their_separators() {
    assert_eq!(json("a,b\n\"19,90\",\"2,5\"\n\"5,25\",3\n"), r#"{"a":19.90,"b":2.5}{"a":5.25,"b":3}"#);
    assert_eq!(json("a,b\n\"0,05\",1\n7,2\n"), r#"{"a":0.05,"b":1}{"a":7,"b":2}"#);
    let counts = r#"{"a":6718,"b":1158}{"a":776,"b":5513}{"a":26822,"b":1001}"#;
    assert_eq!(json("a,b\n\"6,718\",\"1,158\"\n776,\"5,513\"\n\"26,822\",\"1,001\"\n"), counts);
    assert_eq!(json("a;b\n6.718;1.158\n776;5.513\n26.822;1.001\n"), counts);
}

#[test]
fn the_rest_of_the_file_decides_the_meaning_of_separators_and_quotes() {
    assert_eq!(json("a;b\n1.200;19,90\n"), r#"{"a":1200,"b":19.90}"#);
    assert_eq!(json("a,b\n\"1,200\",19.90\n"), r#"{"a":1200,"b":19.90}"#);
    assert_eq!(json("\"a\",b\n\"1,234\",x\n"), r#"{"a":"1,234","b":"x"}"#);
    assert_eq!(json("a,b\n1.200,1\n"), r#"{"a":1.200,"b":1}"#);
    assert_eq!(json("a,b\n\"1,5\",\"x\"\n"), r#"{"a":"1,5","b":"x"}"#);
    assert_eq!(json("\"a\",\"b\"\n\"1\",\"\"\n"), r#"{"a":1,"b":null}"#);
    assert_eq!(json("\"a\",\"b\"\n\"1\",\"\"\n\"2\",\n"), r#"{"a":1,"b":""}{"a":2,"b":null}"#);
}

#[test]
fn a_text_in_the_last_row_of_a_long_file_makes_its_column_text() {
    let text = format!("a,b\r\n{}x,2\r\n", "1,\"two\r\nlines\"\r\n".repeat(40_000));
    let (json, notes) = read_with(&text, |_| {}).unwrap();
    assert_eq!(json.matches(r#"{"a":"1","b":"two\r\nlines"}"#).count(), 40_000);
    assert!(notes.contains("\"x\" in line 80002 is not a number"), "{notes}");
}

#[test]
fn options_override_what_is_detected() {
    assert_eq!(json_with("id name\n1 Ann\n2 Bob\n", |options| options.delimiter = Some(b' ')), PEOPLE);
    assert_eq!(json_with("\"x\na,b\nid,name\n1,Ann\n2,Bob\n", |options| options.skip_rows = Some(2)), PEOPLE);
    assert_eq!(json_with("id,name\n1,Ann\n2,Bob\nTotal,3\nend\n\n", |options| options.skip_footer = 2), PEOPLE);
    assert_eq!(json_with("1,Ann\n2,Bob\n", |options| options.columns = vec!["id".into(), "name".into()]), PEOPLE);
    assert_eq!(json_with("a,b\n", |options| options.header = Some(false)), r#"{"column_1":"a","column_2":"b"}"#);
    assert_eq!(json_with("a\n\"x\n", |options| options.quote = Some(Quote::None)), r#"{"a":"\"x"}"#);
    assert_eq!(json_with("a\n1.234\n", |options| options.decimal = Some(DecimalMark::Comma)), r#"{"a":1234}"#);
    assert_eq!(json_with("a,b\n?,NA\n", |options| options.nulls = Some(vec!["?".into()])), r#"{"a":null,"b":"NA"}"#);
    assert_eq!(json_with("a,b\n1\n", |options| options.pad_rows = true), r#"{"a":1,"b":null}"#);
    assert_eq!(json_with("a\n1\n", |options| options.all_text = true), r#"{"a":"1"}"#);
    assert_eq!(json_with("a\n x\n", |options| options.keep_spaces = true), r#"{"a":" x"}"#);
    assert_eq!(json_with("a\n'=1\n", |options| options.keep_apostrophes = true), r#"{"a":"'=1"}"#);
    assert!(json_with("a,b\nx,1\nSum,1\n", |options| options.keep_all_rows = true).ends_with(r#"{"a":"Sum","b":1}"#));

    let typed = |text, kind| json_with(text, |options| options.types = vec![("A".into(), kind)]);
    assert_eq!(typed("a\n007\n", ColumnType::Number), r#"{"a":7}"#);
    assert_eq!(typed("a\nyes\n", ColumnType::Boolean), r#"{"a":true}"#);
    assert_eq!(typed("a\n\"[1,\n2]\"\n", ColumnType::Json), r#"{"a":[1,2]}"#);
    for kind in [ColumnType::Number, ColumnType::Boolean, ColumnType::Json] {
        assert!(typed("a\n1\nx\n", kind).starts_with("line 3: \"x\" in column \"a\" is not"), "{kind:?}");
    }
    assert!(typed("b\n1\n", ColumnType::Text).ends_with("the columns are b"));
}

#[test]
fn rows_over_a_limit_are_refused() {
    let options = |options: &mut TableOptions| options.delimiter = Some(b',');
    assert!(
        json_with(&format!("a,b\n1,2\n{}\n", ",".repeat(MAX_COLUMNS)), options).starts_with("line 3: the row has more")
    );
    assert!(
        json_with(&format!("a,b\n1,2\n\"{}", "x".repeat(2 * MAX_ROW_BYTES)), options)
            .starts_with("line 3: the row is longer")
    );
}

#[test]
fn a_file_that_changes_between_the_passes_is_an_error() {
    let plan =
        Plan::scan(&Source::Text(&|| Ok(Box::new(&b"a\n1\n2\n"[..]) as Box<dyn Read>)), &TableOptions::default())
            .unwrap();
    for text in ["a\n1\n", "a\n1\nx\n", "a\n1\n2\n3\n"] {
        let read =
            plan.read(&Source::Text(&|| Ok(Box::new(text.as_bytes()) as Box<dyn Read>)), |_| Ok::<(), InputError>(()));
        assert!(read.unwrap_err().to_string().contains("changed"), "{text:?}");
    }
}

#[test]
fn a_growing_file_yields_each_row_once_it_is_complete() {
    let (text, options) = ("id;name\r\n1;\"A\"\"\nn\"\r\n\r\n02;é\r\n".as_bytes(), TableOptions::default());
    assert!(Layout::detect(&text[..12], false, &options).unwrap().is_none());
    let layout = Layout::detect(text, false, &options).unwrap().unwrap();
    let encoder = RowEncoder::new(&layout, &options).unwrap();
    let (mut start, mut row, mut json) = (layout.data_start, RawRow::default(), Vec::new());
    for end in layout.data_start..=text.len() {
        if let Some(length) = split_row(&layout.dialect, &text[start..end], false, &mut row).unwrap() {
            encoder.encode(&row, &mut json).unwrap();
            start += length;
        }
    }
    assert_eq!(String::from_utf8(json).unwrap(), r#"{"id":1,"name":"A\"\nn"}{"id":"02","name":"é"}"#);
}

#[test]
fn every_short_file_is_refused_or_gives_valid_json() {
    const PIECES: [&str; 8] = ["a", "1", ",", "\"", "\n", "#", ".", "é"];
    for mut code in 0..PIECES.len().pow(4) {
        let mut text = String::new();
        for _ in 0..4 {
            text.push_str(PIECES[code % PIECES.len()]);
            code /= PIECES.len();
        }
        for text in [format!("x,y\n{text}"), format!("x\n{text}"), text] {
            let Ok((json, _)) = read_with(&text, |_| {}) else { continue };
            let mut values = serde_json::Deserializer::from_str(&json).into_iter::<serde_json::Value>();
            assert!(values.all(|value| value.is_ok()), "{text:?}: {json}");
        }
    }
}

#[test]
fn rows_that_stray_quotes_would_merge_are_refused_with_the_line_and_the_option() {
    for (text, rows) in [
        ("id\ttitle\tviews\n1\ta\t5\n2\t\"\t6\n3\t\"\t7\n", 3),
        ("id,title\r\n1,a\r\n2,\"\r\n3,b\r\n\r\n4,\"", 4),
        ("size,id\nbig,1\n\"about,2\nsmall,3\n12\",4\n", 4),
        ("a,b,c\nx,y,z\nx,\",z\nx,y,\"\n", 3),
        ("no\tstreet\tname\n10\tElm St\tAnn\n12\t\"\tBob\nannex\t\"\tCid\n", 3),
        ("no,street,name\n10,Elm St,Ann\n12,\"Oak,Bob\n12a,Ash\",Cid\n", 3),
        ("id\tname\tprice\n1\ta\t5\n2\t\"Big\tunknown\n3\tb\t5\n4\t12\"\t5\n", 4),
        ("sku,name\n1,a\n2,\"Big\n3,b\nABC,12\"\n", 4),
        ("id,name\n1,a\n2,\"Big\n3,b\n4, 12\"\n", 4),
        ("name\nAnn\n\"\nBob\n\"\n", 4),
    ] {
        let error = read_with(text, |_| {}).unwrap_err().to_string();
        assert!(error.starts_with("line 3: ") && error.contains("--quote none"), "{text}: {error}");
        let (json, _) = read_with(text, |options| options.quote = Some(Quote::None)).unwrap();
        assert_eq!(json.matches('{').count(), rows, "{json}");
    }
    let padded = read_with("a,b,c\nx,y,z\nx,\"\nx\nx,\"\n", |options| options.pad_rows = true).unwrap_err().to_string();
    let header = read_with("id,\",n\n1,a,5\n2,\",6\n3,b,7\n4,c,8\n", |options| options.header = Some(true))
        .unwrap_err()
        .to_string();
    assert!(padded.contains("--quote none") && header.starts_with("line 1: the quote"), "{padded}; {header}");
    let (json, _) =
        read_with("id,title\n1,a\n2,\"\n3,\"\n", |options| options.quote = Some(Quote::Char(b'"'))).unwrap();
    assert_eq!(json, r#"{"id":1,"title":"a"}{"id":2,"title":"\n3,"}"#);
}

#[test]
fn ordinary_cells_of_several_lines_are_not_taken_for_rows() {
    for text in [
        "name,address\nAnn,\"12 Main St\nSpringfield, IL\"\n",
        "id,address\n1,\"12 Main St\nSpringfield,IL\"\n",
        "name,address\nAnn,\"12 Main St\nFloor 2, left\nSpringfield, IL\"\n",
        "id,address\n1,\"12 Main St\nSpringfield,IL\nUSA,North\"\n",
        "id,note,n\n1,\"one\ntwo\",2\n",
        "\"name\",\"address\"\n\"Ann\",\"12 Main St\nBoston,MA\"\n",
        "id,html\n1,\"\n<p>one</p>\n\"\n",
        "note\n\"one\ntwo\"\n",
    ] {
        assert_eq!(read_with(text, |_| {}).unwrap().0.matches('{').count(), 1, "{text}");
    }
}

#[cfg(feature = "cli")]
mod workbooks {
    use std::io::{Cursor, Write};

    use super::read_source;
    use crate::input::table::options::TableOptions;
    use crate::input::table::source::Source;
    use crate::input::table::split::MAX_ROW_BYTES;
    use crate::input::table::workbook::{ReadSeek, is_workbook};

    fn read(bytes: &[u8], sheet: Option<&str>) -> (String, String) {
        let options = TableOptions { sheet: sheet.map(str::to_owned), ..TableOptions::default() };
        let open = || Ok(Box::new(Cursor::new(bytes)) as Box<dyn ReadSeek>);
        read_source(&Source::Workbook(&open), &options).unwrap_or_else(|error| (error.to_string(), String::new()))
    }

    fn archive(parts: &[(impl AsRef<str>, impl AsRef<str>)]) -> Vec<u8> {
        let mut archive = zip::ZipWriter::new(Cursor::new(Vec::new()));
        let stored = zip::write::SimpleFileOptions::default().compression_method(zip::CompressionMethod::Stored);
        for (name, text) in parts {
            archive.start_file(name.as_ref(), stored).expect("the name is new");
            archive.write_all(text.as_ref().as_bytes()).expect("a vector takes every write");
        }
        archive.finish().expect("a vector takes every write").into_inner()
    }

    /// Returns a workbook with the given sheets, each a name and the XML of its rows' cells. Style 1 is a date.
    fn xlsx(sheets: &[(&str, &[String])]) -> Vec<u8> {
        const TYPES: &str = "http://schemas.openxmlformats.org/officeDocument/2006/relationships";
        let link = |id: &str, kind: &str, target: &str| {
            format!(r#"<Relationship Id="{id}" Type="{TYPES}/{kind}" Target="{target}"/>"#)
        };
        let (mut parts, mut names, mut links) = (Vec::new(), String::new(), String::new());
        for (name, rows) in sheets {
            let (path, rows) = (format!("worksheets/{name}.xml"), rows.join("</row><row>"));
            names += &format!(r#"<sheet name="{name}" r:id="{name}"/>"#);
            links += &link(name, "worksheet", &path);
            parts.push((
                format!("xl/{path}"),
                format!("<worksheet><sheetData><row>{rows}</row></sheetData></worksheet>"),
            ));
        }
        let root = link("root", "officeDocument", "xl/workbook.xml");
        let styles = r#"<styleSheet><cellXfs><xf numFmtId="0"/><xf numFmtId="14"/></cellXfs></styleSheet>"#;
        parts.extend([
            ("_rels/.rels".into(), format!("<Relationships>{root}</Relationships>")),
            ("xl/workbook.xml".into(), format!(r#"<workbook xmlns:r="{TYPES}"><sheets>{names}</sheets></workbook>"#)),
            ("xl/_rels/workbook.xml.rels".into(), format!("<Relationships>{links}</Relationships>")),
            ("xl/styles.xml".into(), styles.into()),
        ]);
        archive(&parts)
    }

    #[test]
    fn a_sheet_keeps_the_types_of_its_cells() {
        let text = |at: &str, text: &str| format!(r#"<c r="{at}" t="inlineStr"><is><t>{text}</t></is></c>"#);
        let orders = [
            text("B1", "Report"),
            [text("B3", "zip "), text("C3", "amount"), text("D3", "paid"), text("E3", "at")].concat(),
            text("B4", "80202")
                + r#"<c r="C4"><v>1.234</v></c><c r="D4" t="b"><v>1</v></c><c r="E4" s="1"><v>45355.5</v></c>"#,
            r#"<c r="C5" t="e"><f>1/0</f><v>#DIV/0!</v></c><c r="E5" s="1"><v>45355</v></c>"#.into(),
            r#"<c r="C1000001"><f>1+1</f><v>2</v></c>"#.into(),
        ];
        let bytes = xlsx(&[
            ("Cover", &[text("A1", "Export"), text("A2", "Today")]),
            ("Orders", &orders),
            ("Far", &[text("A1", "a"), r#"<c r="XFD1048576"><v>1</v></c>"#.into()]),
        ]);

        assert!(is_workbook(Cursor::new(&bytes)));
        let (json, notes) = read(&bytes, None);
        let expected = concat!(
            r#"{"zip":"80202","amount":1.234,"paid":true,"at":"2024-03-04T12:00:00"}"#,
            r#"{"zip":null,"amount":null,"paid":null,"at":"2024-03-04"}"#,
            r#"{"zip":null,"amount":2,"paid":null,"at":null}"#
        );
        assert_eq!(json, expected);
        assert!(["\"Far\"", "\"Report\"", "#DIV/0!"].iter().all(|word| notes.contains(word)), "{notes}");
        assert_eq!(read(&bytes, Some("3")).0, r#"{"a":null,"column_16384":1}"#);
        assert!(read(&bytes, Some("Other")).0.contains("the sheets are \"Cover\", \"Orders\""));
        assert!(read(&bytes[..bytes.len() / 2], None).0.starts_with("cannot read the workbook"));
    }

    #[test]
    fn numbers_of_an_ods_file_keep_the_zeros_that_they_show() {
        let text = |text: &str| {
            format!(r#"<table:table-cell office:value-type="string"><text:p>{text}</text:p></table:table-cell>"#)
        };
        let number = |value: &str, shown: &str, repeats: u8| {
            format!(
                r#"<table:table-cell table:number-columns-repeated="{repeats}" office:value-type="float" office:value="{value}">
                <office:annotation><text:p>007</text:p></office:annotation><text:p>{shown}</text:p></table:table-cell>"#
            )
        };
        let styles = r#"<number:number-style style:name="five"><number:number number:min-integer-digits="5"/></number:number-style>
            <style:style style:name="zip" style:data-style-name="five"/>"#;
        let styled = r#"<table:table-cell table:style-name="zip" office:value-type="float" office:value="501"/>"#;
        let row = |repeats: u8, cells: &[String]| {
            format!(r#"<table:table-row table:number-rows-repeated="{repeats}">{}</table:table-row>"#, cells.concat())
        };
        let table = [
            row(1, &["n", "from", "to"].map(text)),
            row(2, &[number("0", "0.00", 1), number("2134", "<text:span>02134</text:span>", 2)]),
            row(1, &[number("7", "7", 1), number("75201", "75201", 1), styled.into()]),
        ];
        let content = format!(
            r#"{styles}<table:table table:name="A"></table:table><table:table table:name="B">{}</table:table>"#,
            table.concat()
        );
        let parts = [
            ("mimetype", "application/vnd.oasis.opendocument.spreadsheet"),
            ("META-INF/manifest.xml", "<manifest:manifest/>"),
            ("content.xml", &content),
        ];
        let padded = r#"{"n":0,"from":"02134","to":"02134"}"#;
        assert_eq!(read(&archive(&parts), None).0, [padded, padded, r#"{"n":7,"from":"75201","to":"00501"}"#].concat());
    }

    #[test]
    fn an_ods_file_that_expands_beyond_the_limit_is_refused() {
        let read_ods = |gap_rows: u32, gap_columns: u32| {
            let cell = r#"<table:table-cell office:value-type="string"><text:p>a</text:p></table:table-cell>"#;
            let cells = |count: u32| format!(r#"<table:table-cell table:number-columns-repeated="{count}"/>"#);
            let rows = |count: u32, cells: String| {
                format!(r#"<table:table-row table:number-rows-repeated="{count}">{cells}</table:table-row>"#)
            };
            // LibreOffice fills a sheet up to its last row and column with empty cells.
            let table = [
                rows(1, cell.to_owned() + &cells(16_383)),
                rows(gap_rows, cells(16_384)),
                rows(1, cells(gap_columns) + cell),
                rows(1_000_000, cells(16_384)),
            ];
            let content = format!(r#"<table:table table:name="A">{}</table:table>"#, table.concat());
            let parts = [
                ("mimetype", "application/vnd.oasis.opendocument.spreadsheet"),
                ("META-INF/manifest.xml", "<manifest:manifest/>"),
                ("content.xml", &content),
            ];
            read(&archive(&parts), None).0
        };
        assert_eq!(read_ods(5, 1), r#"{"a":null,"column_2":"a"}"#);
        for message in [read_ods(100_000, 90), read_ods(1 << 20, 1)] {
            assert!(message.starts_with("the ods file is too large"), "{message}");
        }
    }

    #[test]
    fn a_cell_that_inflates_beyond_the_limit_is_refused() {
        let (message, _) = read(&archive(&[("xl/workbook.xml", "x".repeat(MAX_ROW_BYTES + 1))]), None);
        assert!(message.contains("exceeds the limit of 16 MiB"), "{message}");
    }
}

#[test]
fn single_quotes_around_a_negative_number_stay() {
    assert_eq!(column(&["'-1'", "'a'"]), r#""'-1'" "'a'""#);
}

#[test]
fn first_row_of_numbers_and_missing_values_is_no_header() {
    assert!(json("1,?,3\n4,5,6\n7,8,9\n").contains("the header is ambiguous"));
}
