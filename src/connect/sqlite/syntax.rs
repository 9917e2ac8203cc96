//! Splits the SQL in `sqlite_schema` into tokens. SQLite has no other way to show the expressions of an index.
//!
//! SQLite has already accepted the text, so nothing here validates it.

use crate::connect::sql::identifier::Quoted;

/// A word, a number, a quoted text or name, or an operator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Token<'a>(&'a str);

impl Token<'_> {
    /// Returns whether this is the keyword or operator `text`.
    pub(super) fn is(self, text: &str) -> bool {
        self.0.eq_ignore_ascii_case(text)
    }

    /// Returns the text without its quotes.
    pub(super) fn unquoted(self) -> String {
        let inner = self.0.get(1..self.0.len() - 1).unwrap_or_default();
        match self.0.get(..1) {
            Some("[") => inner.into(),
            Some(quote @ ("\"" | "'" | "`")) => inner.replace(&quote.repeat(2), quote),
            _ => self.0.into(),
        }
    }

    /// Returns whether this can stand for the table or column `name`.
    pub(super) fn names(self, name: &str) -> bool {
        self.unquoted().eq_ignore_ascii_case(name)
    }

    fn is_string(self) -> bool {
        self.0.starts_with('\'')
    }

    fn as_string(self) -> String {
        format!("'{}'", self.unquoted().replace('\'', "''"))
    }
}

/// Returns the tokens of `sql`, without its comments.
pub(super) fn tokenize(sql: &str) -> Vec<Token<'_>> {
    let (mut tokens, mut rest) = (Vec::new(), sql);
    while !rest.is_empty() {
        let token;
        (token, rest) = rest.split_at(token_length(rest));
        if !(token.trim_ascii().is_empty() || token.starts_with("--") || token.starts_with("/*")) {
            tokens.push(Token(token));
        }
    }
    tokens
}

fn token_length(text: &str) -> usize {
    let through = |from: usize, end: &str| text[from..].find(end).map_or(text.len(), |at| from + at + end.len());
    let is_word = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'$' | 0x80..);
    let bytes = text.as_bytes();
    match bytes {
        [b'-', b'-', ..] => through(2, "\n"),
        [b'/', b'*', ..] => through(2, "*/"),
        [b'[', ..] => through(1, "]"),
        [b'x' | b'X', b'\'', ..] => through(2, "'"),
        [quote @ (b'\'' | b'"' | b'`'), ..] => {
            let mut end = through(1, &text[..1]);
            while bytes.get(end) == Some(quote) {
                end = through(end + 1, &text[..1]);
            }
            end
        }
        [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..] => {
            let is_hexadecimal = matches!(bytes, [b'0', b'x' | b'X', ..]);
            let is_exponent_sign = |pair: &[u8]| !is_hexadecimal && matches!(pair, [b'e' | b'E', b'+' | b'-']);
            1 + bytes
                .windows(2)
                .take_while(|pair| is_word(pair[1]) || pair[1] == b'.' || is_exponent_sign(pair))
                .count()
        }
        [first, ..] if is_word(*first) => bytes.iter().take_while(|byte| is_word(**byte)).count(),
        _ => {
            let operators = ["->>", "->", "||", "<=", ">=", "<>", "<<", ">>", "==", "!="];
            operators.into_iter().find(|operator| text.starts_with(operator)).map_or(1, str::len)
        }
    }
}

/// Returns the items of the first list in parentheses, and the tokens after that list.
pub(super) fn split_list<'t, 'a>(tokens: &'t [Token<'a>]) -> (Vec<&'t [Token<'a>]>, &'t [Token<'a>]) {
    let (mut items, mut depth, mut start) = (Vec::new(), 0, 0);
    for (at, token) in tokens.iter().enumerate() {
        match (token.0, depth) {
            ("(", 0) => (depth, start) = (1, at + 1),
            (",", 1) => items.push(&tokens[std::mem::replace(&mut start, at + 1)..at]),
            (")", 1) => {
                items.push(&tokens[start..at]);
                return (items, &tokens[at + 1..]);
            }
            ("(", _) => depth += 1,
            (")", _) => depth -= 1,
            _ => {}
        }
    }
    (items, &[])
}

/// Returns an expression of an index as SQL that a trigger can use.
///
/// It removes the table's name before a column. It also puts a string that has double quotes into single ones: a
/// connection may refuse the former in a trigger, although it accepts them in the schema.
pub(super) fn expression(tokens: &[Token<'_>], is_column: impl Fn(Token<'_>) -> bool) -> String {
    let is_at = |at: Option<usize>, text| at.and_then(|at| tokens.get(at)).is_some_and(|token| token.is(text));
    let parts = tokens.iter().enumerate().filter(|(at, token)| !token.is(".") && !is_at(Some(at + 1), "."));
    let parts = parts.map(|(at, &token)| match () {
        () if is_at(at.checked_sub(1), ".") => Quoted(&token.unquoted()).to_string(),
        () if token.0.starts_with('"') && !is_column(token) && !is_at(Some(at + 1), "(") => token.as_string(),
        () => token.0.into(),
    });
    parts.collect::<Vec<_>>().join(" ")
}

/// Returns a column's default as an expression. SQLite takes a single name there as a string.
pub(super) fn default_value(sql: &str) -> String {
    let keywords = ["NULL", "TRUE", "FALSE", "CURRENT_TIME", "CURRENT_DATE", "CURRENT_TIMESTAMP"];
    let is_name = |token: Token<'_>| {
        !token.0.starts_with(|first: char| first.is_ascii_digit() || first == '.')
            && !token.0.ends_with('\'')
            && !keywords.iter().any(|keyword| token.is(keyword))
    };
    match tokenize(sql)[..] {
        [token] if is_name(token) => token.as_string(),
        ref tokens => expression(tokens, |_| false),
    }
}

/// Returns whether an expression reads the column `name`. A function of that name also counts.
pub(super) fn reads(tokens: &[Token<'_>], name: &str) -> bool {
    tokens.iter().any(|token| !token.is_string() && token.names(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_is_split_outside_of_quotes_and_comments() {
        let sql = "CREATE INDEX \"(\" ON [t,(] /* ( */ (f(a, ')''é')||x'2c'->>1.5e-3, -- ,\n `b``` DESC) \
                   WHERE main.t.a<>\"it's\" AND \"a\">0xe-1";
        let tokens = tokenize(sql);
        let (items, rest) = split_list(&tokens);
        let text = |tokens| expression(tokens, |token| token.names("a"));
        assert_eq!([text(items[0]), text(items[1])], ["f ( a , ')''é' ) || x'2c' ->> 1.5e-3", "`b``` DESC"]);
        assert_eq!(text(rest), "WHERE \"a\" <> 'it''s' AND \"a\" > 0xe - 1");
    }

    #[test]
    fn name_as_a_default_is_a_string() {
        let defaults = ["free", "\"free\"", "'free'", "x'00'", "-1", "true", "1 + 2"].map(default_value);
        assert_eq!(defaults, ["'free'", "'free'", "'free'", "x'00'", "- 1", "true", "1 + 2"]);
    }
}
