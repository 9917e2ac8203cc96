//! The bulk API of Elasticsearch and OpenSearch, which answers 200 and has a result for each document in its body.

use std::ops::Range;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::common::sorted::SortedMap;
use crate::connect::http::options::{HttpBody, Options};
use crate::connect::runtime::sink::SinkRecord;

/// The room in a response for the result of one document. An error can quote parts of it.
pub(super) const RESULT_BYTES_MAX: u64 = 8 << 10;
/// The longest ID of a document.
const ID_BYTES_MAX: usize = 512;

/// Appends the action and the document for a record, or returns the reason why it is bad. `id_end` returns what follows the
/// partition in an ID that is made of the record's position.
pub(super) fn write(
    options: &Options,
    id_end: impl FnOnce() -> String,
    record: &SinkRecord<'_>,
    out: &mut Vec<u8>,
) -> Result<(), String> {
    let (action, id) = match (options.body, record.key().map(str::from_utf8)) {
        (HttpBody::ElasticsearchByKey, Some(Ok(key))) if (1..=ID_BYTES_MAX).contains(&key.len()) => {
            (if record.value().is_some() { "index" } else { "delete" }, key.to_owned())
        }
        (HttpBody::ElasticsearchByKey, _) => {
            return Err(format!("its key is not the ID of a document: 1 to {ID_BYTES_MAX} bytes of UTF-8"));
        }
        _ => ("create", format!("{}-{}-{}", record.topic_id(), record.partition(), id_end())),
    };
    let start = out.len();
    out.extend_from_slice(format!("{}\n", json!({ action: { "_id": id } })).as_bytes());
    if action == "delete" {
        return Ok(());
    }
    let document = out.len();
    let written = options.format.write(&options.fields, record, out).and_then(|()| match out[document] {
        b'{' => Ok(()),
        _ => Err("its value is not a JSON object; the log and envelope formats make one of any record".into()),
    });
    written.map(|()| out.push(b'\n')).inspect_err(|_| out.truncate(start))
}

/// What the server has done with one action.
pub(super) enum Verdict {
    Accepted,
    /// The document is at fault. With the status, and the error as JSON.
    Bad(u16, String),
    /// The server may take it later.
    Retry(u16, String),
}

#[derive(Deserialize)]
struct Results<'a> {
    #[serde(borrow)]
    items: Vec<SortedMap<String, Item<'a>>>,
}

#[derive(Deserialize)]
struct Item<'a> {
    status: u16,
    #[serde(borrow, default)]
    error: Option<&'a RawValue>,
}

/// Returns whether a response says that actions have failed. It may be cut off.
pub(super) fn has_errors(response: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Summary {
        errors: bool,
        #[serde(rename = "items")]
        _items: IgnoredAny,
    }
    match serde_json::from_slice::<Summary>(response) {
        Ok(summary) => summary.errors,
        Err(error) => error.is_eof() && response.windows(13).take(200).any(|window| window == br#""errors":true"#),
    }
}

/// Describes an error with its innermost cause, which often says more.
fn describe(error: &Value) -> String {
    /// The part of the outer reason that leaves room for the cause in a message.
    const OUTER_CHARS: usize = 150;
    let text = |error: &Value| match (error["type"].as_str(), error["reason"].as_str()) {
        (Some(kind), Some(reason)) => format!("{kind}: {reason}"),
        _ => error.to_string(),
    };
    match std::iter::successors(error.get("caused_by"), |cause| cause.get("caused_by")).last() {
        Some(cause) => {
            format!("{}; caused by {}", String::from_iter(text(error).chars().take(OUTER_CHARS)), text(cause))
        }
        None => text(error),
    }
}

/// Returns whether an error or one of its causes is known to be about one document. The same statuses also come with errors
/// of the index or the cluster, such as its limit of shards.
fn blames_document(error: &Value) -> bool {
    const TYPES: [&str; 11] = [
        "date_time_parse_exception",
        "document_missing_exception",
        "document_parsing_exception",
        "fail_processor_exception",
        "json_parse_exception",
        "mapper_parsing_exception",
        "max_bytes_length_exceeded_exception",
        "number_format_exception",
        "strict_dynamic_mapping_exception",
        "version_conflict_engine_exception",
        "x_content_parse_exception",
    ];
    // These have the type `illegal_argument_exception`, like many others.
    const REASONS: [&str; 8] = [
        "can't merge a non object mapping",
        "cannot be changed from type",
        "do not match field value",
        "DocValuesField",
        "immense term",
        "Limit of mapping depth",
        "Limit of total fields",
        "not present as part of path",
    ];
    std::iter::successors(Some(error), |error| error.get("caused_by")).any(|error| {
        let reason = error["reason"].as_str().unwrap_or_default();
        TYPES.iter().any(|kind| error["type"] == *kind) || REASONS.iter().any(|part| reason.contains(part))
    })
}

/// Returns the verdict on each action, or `None` if `response` is not that of a bulk request. With `owns_ids`, a document
/// that exists already is a repeat.
pub(super) fn verdicts(response: &[u8], owns_ids: bool) -> Option<Vec<Verdict>> {
    let verdict = |mut item: SortedMap<String, Item<'_>>| {
        let (action, Item { status, error }) = item.pop_first()?;
        let cause = error.and_then(|error| serde_json::from_str::<Value>(error.get()).ok()).unwrap_or_default();
        let text = describe(&cause);
        Some(match status {
            200..300 => Verdict::Accepted,
            404 if action == "delete" && (error.is_none() || text.starts_with("index_not_found")) => Verdict::Accepted,
            409 if action == "create" && owns_ids => Verdict::Accepted,
            413 => Verdict::Bad(status, text),
            400 | 404 | 409 | 422 if blames_document(&cause) => Verdict::Bad(status, text),
            _ => Verdict::Retry(status, text),
        })
    };
    serde_json::from_slice::<Results<'_>>(response).ok()?.items.into_iter().map(verdict).collect()
}

/// Returns the bytes of each action of a request, with its document. Returns `None` if the body is not made of actions.
pub(super) fn actions(body: &[u8]) -> Option<Vec<Range<usize>>> {
    let (mut lines, mut actions, mut start) = (body.split_inclusive(|byte| *byte == b'\n'), Vec::new(), 0);
    while let Some(line) = lines.next() {
        let action = serde_json::from_slice::<SortedMap<String, IgnoredAny>>(line).ok()?.pop_first()?.0;
        let document = match &*action {
            "delete" => 0,
            "index" | "create" | "update" => lines.next()?.len(),
            _ => return None,
        };
        actions.push(start..start + line.len() + document);
        start += line.len() + document;
    }
    Some(actions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_error_about_the_document_makes_it_bad() {
        for (kind, reason, is_bad) in [
            ("illegal_argument_exception", "this action would add [2] total shards", false),
            ("unheard_of_exception", "", false),
            ("illegal_argument_exception", "mapper [a] cannot be changed from type [long] to [text]", true),
            ("mapper_parsing_exception", "failed to parse", true),
        ] {
            let response = json!({"items": [{"create": {"status": 400, "error": {"type": kind, "reason": reason}}}]});
            let verdicts = verdicts(response.to_string().as_bytes(), true).unwrap();
            assert_eq!(matches!(verdicts[..], [Verdict::Bad(..)]), is_bad, "{kind}: {reason}");
        }
    }
}
