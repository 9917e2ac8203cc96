//! Regular expressions that clients send, in the syntax of Kafka's library RE2/J.
//!
//! `regex_lite` does the matching, in time proportional to the product of the lengths of pattern and name. Its syntax is
//! close to RE2's, and [`translate`] rewrites the constructs in which they differ.

use std::str::Chars;

use regex_lite::{Regex, RegexBuilder};

/// Maximum length of a pattern, in bytes.
const PATTERN_BYTES_MAX: usize = 16 << 10;
/// Maximum size of a compiled pattern, in bytes. It bounds nested repetitions, such as `(a{1000}){1000}`.
const COMPILED_BYTES_MAX: usize = 1 << 20;
/// RE2's limit on the counts in `{n,m}`.
const REPETITIONS_MAX: u32 = 1000;

/// A regular expression that must match a whole name.
#[derive(Debug)]
pub(crate) struct Pattern(Regex);

impl Pattern {
    /// Compiles a pattern.
    ///
    /// # Errors
    /// A message that says why the pattern is invalid or too large.
    pub(crate) fn new(pattern: &str) -> Result<Self, String> {
        if pattern.len() > PATTERN_BYTES_MAX {
            return Err(format!(
                "the regular expression has {} bytes; the limit is {PATTERN_BYTES_MAX}",
                pattern.len()
            ));
        }
        let compile = |translated: String| {
            let whole = format!(r"\A(?:{translated})\z");
            RegexBuilder::new(&whole).size_limit(COMPILED_BYTES_MAX).build().map_err(|error| error.to_string())
        };
        let compiled = translate(pattern).map_err(str::to_owned).and_then(compile);
        compiled.map(Self).map_err(|why| format!("`{pattern}` is not a valid regular expression: {why}"))
    }

    /// Returns whether all of `name` matches.
    pub(crate) fn matches(&self, name: &str) -> bool {
        self.0.is_match(name)
    }
}

/// Rewrites an RE2 pattern for `regex_lite`, and rejects what only the latter accepts. The result has balanced
/// parentheses, and no capture groups, because each would multiply the memory that matching needs.
fn translate(pattern: &str) -> Result<String, &'static str> {
    let (mut rest, mut output) = (pattern.chars(), String::new());
    let (mut depth, mut follows_repetition) = (0_usize, false);
    while let Some(next) = rest.next() {
        let counts = if next == '{' { take_counts(&mut rest)? } else { None };
        let is_repetition = counts.is_some() || matches!(next, '*' | '+' | '?');
        if std::mem::replace(&mut follows_repetition, is_repetition) && is_repetition {
            return Err("a repetition operator follows another");
        }
        match next {
            _ if is_repetition => {
                output.extend([next].into_iter().chain(counts.unwrap_or_default().chars()));
                // Whether a repetition is lazy does not affect whether the name matches.
                take(&mut rest, "?");
            }
            '\\' if take(&mut rest, "Q") => {
                let (quoted, after) = rest.as_str().split_once(r"\E").unwrap_or((rest.as_str(), ""));
                output.push_str(&regex_lite::escape(quoted));
                rest = after.chars();
            }
            '\\' => escape(&mut rest, &mut output, false)?,
            '[' => class(&mut rest, &mut output)?,
            '(' => depth += usize::from(group(&mut rest, &mut output)?),
            ')' => {
                depth = depth.checked_sub(1).ok_or("a closing parenthesis has no opening one")?;
                output.push(')');
            }
            '{' => output.push_str(r"\{"),
            other => output.push(other),
        }
    }
    if depth == 0 { Ok(output) } else { Err("a closing parenthesis is missing") }
}

/// Consumes `prefix` if `rest` starts with it.
fn take(rest: &mut Chars<'_>, prefix: &str) -> bool {
    rest.as_str().strip_prefix(prefix).map(|after| *rest = after.chars()).is_some()
}

/// Consumes `rest` up to and including `end`, and returns what precedes `end`.
fn take_until<'a>(rest: &mut Chars<'a>, end: &str) -> Option<&'a str> {
    let (taken, after) = rest.as_str().split_once(end)?;
    *rest = after.chars();
    Some(taken)
}

/// Consumes the `n}`, `n,}` or `n,m}` after a brace. Returns `None` if there is none, which makes the brace a literal.
fn take_counts<'a>(rest: &mut Chars<'a>) -> Result<Option<&'a str>, &'static str> {
    let text = rest.as_str();
    let after = text.trim_start_matches(|next: char| next.is_ascii_digit() || next == ',');
    let counts = &text[..text.len() - after.len()];
    let (least, most) = counts.split_once(',').unwrap_or((counts, ""));
    let Some(after) = after.strip_prefix('}').filter(|_| !least.is_empty() && !most.contains(',')) else {
        return Ok(None);
    };
    let is_allowed = |count: &str| count.is_empty() || count.parse().is_ok_and(|count: u32| count <= REPETITIONS_MAX);
    if !is_allowed(least) || !is_allowed(most) {
        return Err("a repetition count exceeds 1000");
    }
    *rest = after.chars();
    Ok(Some(&text[..=counts.len()]))
}

/// Translates what follows an opening parenthesis. Returns whether it opens a group, as opposed to setting flags.
fn group(rest: &mut Chars<'_>, output: &mut String) -> Result<bool, &'static str> {
    output.push_str("(?");
    if take(rest, "?P<") || take(rest, "?<") {
        let is_word = |name: &&str| !name.is_empty() && name.chars().all(|of| of.is_ascii_alphanumeric() || of == '_');
        take_until(rest, ">").filter(is_word).ok_or("a group has an invalid name")?;
    } else if take(rest, "?") {
        for flag in rest {
            output.push(flag);
            match flag {
                ':' | ')' => return Ok(flag == ':'),
                'i' | 'm' | 's' | 'U' | '-' => {}
                _ => break,
            }
        }
        return Err("a group has an unsupported flag, or looks ahead");
    }
    output.push(':');
    Ok(true)
}

/// Translates what follows an opening bracket, up to the end of the character class.
fn class(rest: &mut Chars<'_>, output: &mut String) -> Result<(), &'static str> {
    output.push_str(if take(rest, "^") { "[^" } else { "[" });
    let start = output.len();
    loop {
        match rest.next().ok_or("a closing bracket is missing")? {
            ']' if output.len() > start => break,
            '\\' => escape(rest, output, true)?,
            '[' if rest.as_str().starts_with(':') && rest.as_str().contains(":]") => {
                output.extend(["[", take_until(rest, ":]").unwrap_or_default(), ":]"]);
            }
            // A hyphen that follows a class such as `\w` starts no range.
            '-' if [r"\d", r"\s", r"\w", r"\D", r"\S", r"\W", ":]"].iter().any(|set| output.ends_with(set)) => {
                output.push_str(r"\-");
            }
            literal @ ('[' | ']' | '&' | '~') => output.extend(['\\', literal]),
            other => output.push(other),
        }
    }
    output.push(']');
    Ok(())
}

/// Translates what follows a backslash. Unicode classes cover only ASCII, as topic names do.
fn escape(rest: &mut Chars<'_>, output: &mut String, is_in_class: bool) -> Result<(), &'static str> {
    match rest.next().ok_or("the pattern ends with a backslash")? {
        literal @ ('<' | '>') => output.push(literal),
        kind @ ('p' | 'P') => {
            let name =
                if take(rest, "{") { take_until(rest, "}").map(str::to_owned) } else { rest.next().map(String::from) };
            let name = name.unwrap_or_default();
            let ascii = match name.strip_prefix('^').unwrap_or(&name) {
                "L" | "Latin" => "alpha",
                "Ll" => "lower",
                "Lu" => "upper",
                "N" | "Nd" => "digit",
                _ => return Err("the only supported Unicode classes are L, Ll, Lu, N, Nd and Latin"),
            };
            let negation = if (kind == 'P') == name.starts_with('^') { "" } else { "^" };
            let (open, close) = if is_in_class { ("[:", ":]") } else { ("[[:", ":]]") };
            output.extend([open, negation, ascii, close]);
        }
        'x' if take(rest, "{") => {
            output.extend([r"\x{", take_until(rest, "}").ok_or("a closing brace is missing")?, "}"])
        }
        'u' | 'U' => return Err("an escape sequence is invalid"),
        other => output.extend(['\\', other]),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    //! The expected values are those of RE2/J 1.8.

    use super::*;

    #[test]
    fn pattern_matches_whole_names() {
        for (pattern, matching, other) in [
            ("orders", "orders", "orders-1"),
            ("a|ab", "ab", "abc"),
            ("(^a.*)|(^b.*)", "bills", "cab"),
            (r"\Qa.b\E-\d+?", "a.b-12", "axb-12"),
            (r"\Qa.b", "a.b", "axb"),
            (r"(?i)(?P<kind>or)ders{1,2}", "ORDERSS", "ordersss"),
            (r"[\w-.]+", "a-b.c", "a b"),
            (r"\pL\p{Lu}[\pN_]\PL", "aB1-", "ab1-"),
            (r"[[:alpha:]&&[]{2}", "&[", "&1"),
            (r"[]a]\x{2e}\<", "].<", "]x<"),
            ("a{,2}{x}", "a{,2}{x}", "aa"),
        ] {
            let compiled = Pattern::new(pattern).unwrap();
            assert_eq!((compiled.matches(matching), compiled.matches(other)), (true, false), "{pattern}");
        }
    }

    #[test]
    fn invalid_pattern_is_refused() {
        let invalid =
            ["[", "(", "a)|(b", "*a", "a**", "a++", "a{1001}", "a{2,1}", "(?=a)", "(?<!a)b", "(?x)a", r"(a)\1"];
        for pattern in invalid.into_iter().chain([r"a\", r"\p{Nope}", "[b-a]", r"\u0041"]) {
            assert!(Pattern::new(pattern).is_err(), "{pattern}");
        }
    }

    #[test]
    fn size_is_bounded() {
        assert!(Pattern::new(&"a".repeat(PATTERN_BYTES_MAX)).is_ok());
        for pattern in
            ["a".repeat(PATTERN_BYTES_MAX + 1), "((a{999}){999}){999}".into(), "(".repeat(8000) + &")".repeat(8000)]
        {
            assert!(Pattern::new(&pattern).is_err());
        }
    }
}
