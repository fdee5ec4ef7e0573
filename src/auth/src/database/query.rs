//! Turns the placeholders of a configured query into bound parameters.
//!
//! A server may match `ALICE` or `alice ` to the row of `alice`. Rules and bans compare names exactly, so the client
//! must get the stored name. The queries of other brokers do not return it. [`Query::for_login`] therefore adds the
//! column that the query compares with the name.

use super::placeholders::Placeholder;
use std::ops::Range;

/// The added column with the stored user name.
pub(super) const USER_COLUMN: &str = "nightjar_user";
/// The added column with the stored client ID or certificate name, if the query does not use the user name.
pub(super) const NAME_COLUMN: &str = "nightjar_name";
/// The added column with the stored client ID. It is null unless the server considers it equal to the client's.
pub(super) const CLIENT_ID_COLUMN: &str = "nightjar_client_id";

/// How a server writes parameters and strings.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Dialect {
    Postgres,
    Mysql,
}

/// A query in the server's syntax.
pub(super) struct Query {
    /// The setting that contains the query.
    pub(super) key: &'static str,
    pub(super) text: String,
    pub(super) parameters: Vec<Placeholder>,
    /// Whether the query has an `ORDER BY`.
    pub(super) is_ordered: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Token<'a> {
    /// A keyword, a number, or a name with its quotes and qualifiers.
    Word(&'a str),
    Parameter(Placeholder),
    /// A string or one punctuation character.
    Other(&'a str),
}

impl Token<'_> {
    fn is_any(self, keywords: &[&str]) -> bool {
        matches!(self, Self::Word(text) | Self::Other(text) if keywords.iter().any(|one| one.eq_ignore_ascii_case(text)))
    }
}

/// A token, with the whitespace and comments before it.
type Spaced<'a> = (&'a str, Token<'a>);

impl Query {
    pub(super) fn new(key: &'static str, text: &str, dialect: Dialect) -> Result<Self, String> {
        Ok(Self::render(key, &tokenize(text, dialect)?, dialect))
    }

    /// Like [`Self::new`], and adds the columns with the stored names if the query is simple enough.
    pub(super) fn for_login(key: &'static str, text: &str, dialect: Dialect) -> Result<Self, String> {
        let mut tokens = tokenize(text, dialect)?;
        let uses = |placeholder: &Placeholder| tokens.iter().any(|(_, token)| *token == Token::Parameter(*placeholder));
        let naming = Placeholder::NAMING.into_iter().find(uses);
        if naming.is_none() && !uses(&Placeholder::Password) {
            return Err("expected a placeholder that identifies the client, such as ${username}".to_owned());
        }
        if let Some(from) = end_of_select_list(&tokens) {
            let word = |text| (" ", Token::Word(text));
            let mut added = Vec::new();
            let ends_with_name =
                |pair: &[Spaced<'_>]| pair[0].1.is_any(&["username"]) && pair[1].1.is_any(&[",", "from"]);
            let naming = naming.filter(|_| !tokens[..=from].windows(2).any(ends_with_name));
            if let Some((column, _)) = naming.and_then(|naming| find_comparison(&tokens, from, naming)) {
                let alias = if naming == Some(Placeholder::User) { USER_COLUMN } else { NAME_COLUMN };
                added.extend([word(","), word(column), word("AS"), word(alias)]);
            }
            if let Some((column, condition)) = find_comparison(&tokens, from, Placeholder::ClientId) {
                added.extend([word(", CASE WHEN ")].into_iter().chain(tokens[condition].iter().copied()));
                added.extend([word("THEN"), word(column), word("END AS"), word(CLIENT_ID_COLUMN)]);
            }
            added.push(word(""));
            tokens.splice(from..from, added);
        }
        Ok(Self::render(key, &tokens, dialect))
    }

    fn render(key: &'static str, tokens: &[Spaced<'_>], dialect: Dialect) -> Self {
        let (mut text, mut parameters) = (String::new(), Vec::new());
        for (space, token) in tokens {
            text.push_str(space);
            match token {
                Token::Word(part) | Token::Other(part) => text.push_str(part),
                Token::Parameter(placeholder) => {
                    parameters.push(*placeholder);
                    match dialect {
                        Dialect::Postgres => text.push_str(&format!("${}", parameters.len())),
                        Dialect::Mysql => text.push('?'),
                    }
                }
            }
        }
        let is_ordered = tokens.windows(2).any(|pair| pair[0].1.is_any(&["order"]) && pair[1].1.is_any(&["by"]));
        Self { key, text, parameters, is_ordered }
    }
}

fn tokenize(mut text: &str, dialect: Dialect) -> Result<Vec<Spaced<'_>>, String> {
    let (mut tokens, mut question_marks) = (Vec::new(), 0);
    loop {
        let rest = skip_space(text);
        let space = &text[..text.len() - rest.len()];
        let Some(first) = rest.chars().next() else { return Ok(tokens) };
        let positional = |number: usize| match number {
            1 => Ok(Token::Parameter(Placeholder::User)),
            2 => Ok(Token::Parameter(Placeholder::Access)),
            _ => Err("expected at most two positional parameters: the user name and the access".to_owned()),
        };
        let length = token_length(rest, dialect)?;
        let (part, after) = rest.split_at(length);
        let unquoted = part.strip_prefix(['"', '\'']).and_then(|inner| inner.strip_suffix(first)).unwrap_or(part);
        let token = match Placeholder::strip(unquoted).transpose()? {
            Some((placeholder, "")) => Token::Parameter(placeholder),
            _ if part.contains("${") => {
                return Err("a placeholder cannot be part of a string: concatenate it instead".to_owned());
            }
            _ if first == '?' && dialect == Dialect::Mysql => {
                question_marks += 1;
                positional(question_marks)?
            }
            _ if let Some(Ok(number)) = part.strip_prefix('$').map(str::parse) => positional(number)?,
            _ if is_word_character(first) || matches!(first, '"' | '`') => Token::Word(part),
            _ => Token::Other(part),
        };
        tokens.push((space, token));
        text = after;
    }
}

fn skip_space(mut text: &str) -> &str {
    loop {
        text = text.trim_start();
        let Some((_, end)) = [("--", "\n"), ("/*", "*/")].into_iter().find(|(start, _)| text.starts_with(start)) else {
            return text;
        };
        text = text[2..].split_once(end).map_or("", |(_, rest)| rest);
    }
}

fn is_word_character(character: char) -> bool {
    character.is_alphanumeric() || matches!(character, '_' | '.' | '$')
}

/// The length of the token at the start of `text`, which is not empty.
fn token_length(text: &str, dialect: Dialect) -> Result<usize, String> {
    if text.starts_with("${") {
        return Ok(text.find('}').map_or(text.len(), |end| end + 1));
    }
    let (mut characters, mut quote) = (text.char_indices(), None);
    while let Some((at, character)) = characters.next() {
        match (quote, character) {
            (Some('\''), '\'') => return Ok(at + 1),
            (Some(open), _) if open == character => quote = None,
            (Some('\'' | '"'), '\\') if dialect == Dialect::Mysql => drop(characters.next()),
            (Some(_), _) => {}
            (None, '\'') if at == 0 => quote = Some(character),
            (None, '"' | '`') if at == 0 || text[..at].ends_with('.') => quote = Some(character),
            (None, _) if is_word_character(character) => {}
            (None, _) => return Ok(if at == 0 { character.len_utf8() } else { at }),
        }
    }
    if quote.is_some() { Err("expected the closing quote of a string or name".to_owned()) } else { Ok(text.len()) }
}

/// The position of the `FROM` of a single `SELECT`.
fn end_of_select_list(tokens: &[Spaced<'_>]) -> Option<usize> {
    let is_combined = tokens.iter().any(|(_, token)| token.is_any(&["union", "intersect", "except"]));
    if is_combined || !tokens.first()?.1.is_any(&["select"]) {
        return None;
    }
    let mut depth = 0;
    tokens.iter().position(|(_, token)| {
        depth += i32::from(token.is_any(&["("])) - i32::from(token.is_any(&[")"]));
        depth == 0 && token.is_any(&["from"])
    })
}

/// Finds the first condition `column = placeholder` after the token `from`, outside of subqueries. Either side may be
/// the argument of a function such as `lower`. Returns the column and the tokens of the condition.
fn find_comparison<'a>(tokens: &[Spaced<'a>], from: usize, wanted: Placeholder) -> Option<(&'a str, Range<usize>)> {
    use Token::{Other, Parameter, Word};
    let plain: Vec<Token<'a>> = tokens.iter().map(|(_, token)| *token).collect();
    let mut outer = (from..plain.len()).take_while(|at| !plain[*at].is_any(&["select"]));
    outer.find_map(|at| {
        let is_function_call = plain[at] == Other("(") && !plain[at - 1].is_any(&["where", "and", "or", "on", "("]);
        if is_function_call || !plain[at].is_any(&["where", "and", "or", "on", "("]) {
            return None;
        }
        let (column, right) = match &plain[at + 1..] {
            [Word(column), Other("="), right @ ..] => (*column, right),
            [Word(_), Other("("), Word(column), Other(")"), Other("="), right @ ..] => (*column, right),
            _ => return None,
        };
        let (found, rest) = match right {
            [Parameter(found), rest @ ..] => (*found, rest),
            [Word(_), Other("("), Parameter(found), Other(")"), rest @ ..] => (*found, rest),
            _ => return None,
        };
        (found == wanted).then_some((column, at + 1..plain.len() - rest.len()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn login(text: &str, dialect: Dialect) -> Result<String, String> {
        let query = Query::for_login("key", text, dialect)?;
        Ok(query.text.split_whitespace().collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn placeholders_become_parameters_with_or_without_quotes() {
        let text =
            "select 'it''s ?' from t /* ${x} */ where a = \"${username}\" and b = '${clientid}' and c=${peerhost}";
        let query = Query::new("key", text, Dialect::Postgres).expect(text);
        assert_eq!(query.text, "select 'it''s ?' from t /* ${x} */ where a = $1 and b = $2 and c=$3");
        assert_eq!(query.parameters, [Placeholder::User, Placeholder::ClientId, Placeholder::Address]);
        for (text, dialect) in
            [("rw >= $2 and u = $1", Dialect::Postgres), ("'\\'?' u = ? and rw >= ?", Dialect::Mysql)]
        {
            let parameters = Query::new("key", text, dialect).expect(text).parameters;
            assert_eq!(parameters.len(), 2);
            assert!(parameters.contains(&Placeholder::User) && parameters.contains(&Placeholder::Access));
        }
    }

    #[test]
    fn a_login_query_also_returns_the_stored_names() {
        for (text, expected) in [
            ("SELECT hash FROM u WHERE name = $1", "SELECT hash , name AS nightjar_user FROM u WHERE name = $1"),
            (
                "select*from \"user\" u where active and (lower(u.\"Name\")=lower(${username}))",
                "select* , u.\"Name\" AS nightjar_user from \"user\" u where active and (lower(u.\"Name\")=lower($1))",
            ),
            (
                "select hash -- c\n from u where id = ${clientid}",
                "select hash , id AS nightjar_name , CASE WHEN id = $1 THEN id END AS nightjar_client_id -- c \
                 from u where id = $2",
            ),
        ] {
            assert_eq!(login(text, Dialect::Postgres).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn no_column_is_added_if_it_might_not_be_the_name() {
        for text in [
            "select hash, mail as username from u where name = $1",
            "select hash from u where site || name = $1",
            "select hash from u where name <> $1",
            "select hash from u where id in (select id from v where name = $1)",
            "select hash from u where name = $1 union select hash from v",
            "select hash from login($1)",
        ] {
            assert_eq!(login(text, Dialect::Postgres).as_deref(), Ok(text));
        }
    }

    #[test]
    fn only_an_order_by_clause_orders_a_query() {
        for (text, expected) in [
            ("select * from acl Order\n By id", true),
            ("select * from acl where topic like 'order/%'", false),
            ("select * from acl -- order by id", false),
        ] {
            assert_eq!(Query::new("key", text, Dialect::Postgres).expect(text).is_ordered, expected, "{text}");
        }
    }

    #[test]
    fn mistakes_are_reported() {
        for (text, expected) in [
            ("select h from u where name = '%u'", "identifies the client"),
            ("select h from u where name = ${user}", "${user} is not supported"),
            ("select h from u where name = 'a${username}'", "part of a string"),
            ("select h from u where name = '${username}", "closing quote"),
            ("select h from u where name = ${username", "expected }"),
            ("select h from u where a = ? and b = ? and c = ?", "at most two"),
        ] {
            let error = login(text, Dialect::Mysql).expect_err(text);
            assert!(error.contains(expected), "{error}");
        }
    }
}
