//! Turns the placeholders of a configured query into bound parameters.
//!
//! A server may match `ALICE` or `alice ` to the row of `alice`. Rules and bans compare names exactly, so the client
//! must get the stored name. The queries of other brokers do not return it. [`LoginQuery`] therefore adds the column
//! that must equal the name in every row of the result. A query without such a column has to return the name itself.

use super::placeholders::Placeholder;
use nightjar_config::mask_sql_strings;
use std::ops::Range;

/// The added column with the stored user name.
pub(super) const USER_COLUMN: &str = "nightjar_user";
/// The added column with the stored client ID or certificate name, if the query does not use the user name.
pub(super) const NAME_COLUMN: &str = "nightjar_name";
/// The added column with the stored client ID. It is null unless the server considers it equal to the client's.
pub(super) const CLIENT_ID_COLUMN: &str = "nightjar_client_id";

/// The added column that tells a row from an earlier one with the same name.
pub(super) const ID_COLUMN: &str = "nightjar_id";

/// The words with which a query combines rows, so that no column can be added to it.
const COMBINING_WORDS: [&str; 4] = ["union", "intersect", "except", "group"];
const AGGREGATE_FUNCTIONS: [&str; 9] =
    ["count", "max", "min", "sum", "bool_and", "bool_or", "string_agg", "group_concat", "any_value"];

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

/// The query that finds a client's accounts, with the added columns.
pub(super) struct LoginQuery {
    pub(super) plain: Query,
    /// The same query with [`ID_COLUMN`], if one `id` could identify the user. The table may lack that column.
    pub(super) with_id: Option<Query>,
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
    /// Whether this is the column `name`, with or without quotes and a table.
    fn is_column(self, name: &str) -> bool {
        let column = |word: &str| {
            word.rsplit('.').next().is_some_and(|last| last.trim_matches(['"', '`']).eq_ignore_ascii_case(name))
        };
        matches!(self, Self::Word(word) if column(word))
    }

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

    /// The pieces of the query that may be string literals, which an error of the server can quote.
    pub(super) fn strings(&self) -> impl Iterator<Item = &str> {
        let shown = mask_sql_strings(&self.text);
        // A quoted name in PostgreSQL is no secret, and errors need it.
        let quoted = self.text.split(['\'', '$']).filter(|piece| !piece.contains('"'));
        let hexadecimal =
            self.text.split(|character| !is_word_character(character)).filter(|word| word.starts_with("0x"));
        quoted.chain(hexadecimal).filter(move |piece| !shown.contains(piece))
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

impl LoginQuery {
    pub(super) fn new(key: &'static str, text: &str, dialect: Dialect) -> Result<Self, String> {
        let tokens = tokenize(text, dialect)?;
        let outline = Outline::new(&tokens);
        let uses = |placeholder: &Placeholder| outline.tokens.contains(&Token::Parameter(*placeholder));
        let naming = Placeholder::NAMING.into_iter().find(uses);
        if naming.is_none() && !uses(&Placeholder::Password) {
            return Err("expected a placeholder that identifies the client, such as ${username}".to_owned());
        }
        let compared = naming.and_then(|naming| outline.find_comparison(naming));
        let name_column =
            compared.filter(|(_, condition)| !outline.is_alternative(condition.start)).map(|(column, _)| column);
        if name_column.is_none() && !outline.may_return_username() {
            return Err("cannot tell which column has the user name: add that column to the result, as in \
                        SELECT password_hash, name AS username FROM …"
                .to_owned());
        }
        let word = |text| (" ", Token::Word(text));
        let mut added = Vec::new();
        if let Some(column) = name_column.filter(|_| !outline.returns(|token| token.is_any(&["username"]))) {
            let alias = if naming == Some(Placeholder::User) { USER_COLUMN } else { NAME_COLUMN };
            added.extend([word(","), word(column), word("AS"), word(alias)]);
        }
        let client_id = outline.find_comparison(Placeholder::ClientId);
        if let Some((column, condition)) = client_id.clone() {
            added.extend([word(", CASE WHEN ")].into_iter().chain(tokens[condition].iter().copied()));
            added.extend([word("THEN"), word(column), word("END AS"), word(CLIENT_ID_COLUMN)]);
        }
        // With other conditions or an order, one user can have several rows.
        let selects_by_names = outline.tokens.iter().all(|token| match token {
            Token::Parameter(Placeholder::ClientId) => client_id.is_some(),
            Token::Parameter(other) => Some(*other) == naming,
            word => !word.is_any(&["order", ID_COLUMN]),
        });
        let id = name_column.filter(|_| selects_by_names).and_then(|column| match column.rsplit_once('.') {
            Some((table, _)) => Some(format!(", {table}.id AS {ID_COLUMN}")),
            None => (!outline.joins_tables()).then(|| format!(", id AS {ID_COLUMN}")),
        });
        let render = |id: Option<&str>| {
            let (list, rest) = tokens.split_at(outline.from);
            let id = id.map(|text| (" ", Token::Word(text)));
            let space = (!added.is_empty() || id.is_some()).then_some(word(""));
            Query::render(key, &[list, &added, id.as_slice(), space.as_slice(), rest].concat(), dialect)
        };
        Ok(Self { plain: render(None), with_id: id.map(|id| render(Some(&id))) })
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

/// The structure of a query.
struct Outline<'a> {
    tokens: Vec<Token<'a>>,
    /// The number of parentheses around each token.
    depths: Vec<usize>,
    /// The position of the outermost `FROM`, or the number of tokens.
    from: usize,
}

impl<'a> Outline<'a> {
    fn new(spaced: &[Spaced<'a>]) -> Self {
        let (tokens, mut depth): (Vec<_>, usize) = (spaced.iter().map(|(_, token)| *token).collect(), 0);
        let depth_of = |token: &Token<'_>| {
            let own = depth.saturating_sub(usize::from(token.is_any(&[")"])));
            depth = own + usize::from(token.is_any(&["("]));
            own
        };
        let depths: Vec<_> = tokens.iter().map(depth_of).collect();
        let from = (0..tokens.len()).find(|at| depths[*at] == 0 && tokens[*at].is_any(&["from"]));
        Self { from: from.unwrap_or(tokens.len()), tokens, depths }
    }

    fn outermost(&self, range: Range<usize>) -> impl Iterator<Item = (usize, Token<'a>)> {
        range.filter(|at| self.depths[*at] == 0).map(|at| (at, self.tokens[at]))
    }

    /// Whether an item of the select list ends with such a token.
    fn returns(&self, is_wanted: impl Fn(Token<'a>) -> bool) -> bool {
        let is_last = |at: usize| self.tokens.get(at + 1).is_none_or(|next| next.is_any(&[",", "from", ";"]));
        self.outermost(0..self.from).any(|(at, token)| is_wanted(token) && is_last(at))
    }

    fn may_return_username(&self) -> bool {
        let is_username = |token: Token<'_>| token.is_column("username");
        self.returns(is_username)
            || (self.returns(|token| token.is_any(&["*"])) && self.tokens.iter().copied().any(is_username))
    }

    fn joins_tables(&self) -> bool {
        let tables = self.outermost(self.from..self.tokens.len());
        tables.take_while(|(_, token)| !token.is_any(&["where"])).any(|(_, token)| token.is_any(&["join", ","]))
    }

    /// Whether the result has a row for each matching row of the tables, so that their columns can be added.
    fn is_plain_select(&self) -> bool {
        let is_aggregate = |at: usize| {
            self.tokens[at].is_any(&AGGREGATE_FUNCTIONS) && self.tokens.get(at + 1) == Some(&Token::Other("("))
        };
        let is_in_subquery = |at: usize| {
            (0..at)
                .rev()
                .take_while(|before| self.depths[*before] > 0)
                .any(|before| self.tokens[before].is_any(&["select"]))
        };
        self.tokens.first().is_some_and(|first| first.is_any(&["select", "with"]))
            && !self.outermost(0..self.tokens.len()).any(|(_, token)| token.is_any(&COMBINING_WORDS))
            && !(0..self.from).any(|at| is_aggregate(at) && (self.depths[at] == 0 || !is_in_subquery(at)))
    }

    /// Whether an `OR` lets a row into the result without the condition at this position.
    fn is_alternative(&self, at: usize) -> bool {
        // The parentheses around such an `OR` also enclose the condition.
        let encloses = |or: usize| self.depths[at.min(or)..=at.max(or)].iter().all(|depth| *depth >= self.depths[or]);
        (self.from..self.tokens.len()).any(|other| self.tokens[other].is_any(&["or"]) && encloses(other))
    }

    /// Finds the first condition that compares a column with a placeholder, outside of subqueries. Returns the column
    /// and the tokens of the condition.
    fn find_comparison(&self, wanted: Placeholder) -> Option<(&'a str, Range<usize>)> {
        const OPENERS: [&str; 5] = ["where", "and", "or", "on", "("];
        let tokens = self.is_plain_select().then_some(&self.tokens)?;
        let mut outer = (self.from..tokens.len()).take_while(|at| !tokens[*at].is_any(&["select"]));
        outer.find_map(|at| {
            let is_function_call = tokens[at] == Token::Other("(") && !tokens[at - 1].is_any(&OPENERS);
            let (left, rest) =
                split_operand(&tokens[at + 1..]).filter(|_| tokens[at].is_any(&OPENERS) && !is_function_call)?;
            let (operator, rest) = rest.split_first()?;
            let (right, rest) = split_operand(rest).filter(|_| operator.is_any(&["=", "like", "ilike"]))?;
            match (left, right) {
                (Token::Word(column), Token::Parameter(found)) | (Token::Parameter(found), Token::Word(column)) => {
                    (found == wanted).then_some((column, at + 1..tokens.len() - rest.len()))
                }
                _ => None,
            }
        })
    }
}

/// Reads one side of a comparison, and returns its value and the following tokens. The value may have a cast, or be the
/// argument of a function such as `lower`.
fn split_operand<'t, 'a>(tokens: &'t [Token<'a>]) -> Option<(Token<'a>, &'t [Token<'a>])> {
    use Token::{Other, Word};
    let (value, rest) = match tokens {
        [Word(_), Other("("), value, Other(")"), rest @ ..] => (*value, rest),
        [first, rest @ ..] if first.is_any(&["binary"]) => return split_operand(rest),
        [value, rest @ ..] => (*value, rest),
        [] => return None,
    };
    Some((value, if let [Other(":"), Other(":"), Word(_), rest @ ..] = rest { rest } else { rest }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn login(text: &str, dialect: Dialect) -> Result<String, String> {
        let query = LoginQuery::new("key", text, dialect)?.plain;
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
                "select h from u where $1 = binary n::text",
                "select h , n AS nightjar_user from u where $1 = binary n::text",
            ),
            (
                "with a as (select max(x) from b) select h from u, a where (x or y) and n ilike $1",
                "with a as (select max(x) from b) select h , n AS nightjar_user from u, a where (x or y) and n ilike $1",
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
    fn a_query_must_return_the_name_if_no_column_is_certain_to_have_it() {
        for rest in [
            "from u where site || name = $1",
            "from u where name <> $1",
            "from u where email = $1 or name = $1",
            "from u where (active and name = $1) or id = ${clientid}",
            "from u where $1 in (email, name)",
            "from u where id in (select id from v where name = $1)",
            "from u where name = $1 union select hash, name from v",
            "from u where name = $1 group by hash",
            ", coalesce(max(salt), '') from u where name = $1",
            "from u where token = ${password}",
            "from login($1)",
        ] {
            let error = login(&format!("select hash {rest}"), Dialect::Postgres).expect_err(rest);
            assert!(error.contains("AS username"), "{error}");
            let corrected = login(&format!("select hash, name as username {rest}"), Dialect::Postgres).expect(rest);
            assert!(!corrected.contains(USER_COLUMN), "{corrected}");
        }
        let text = "select * from u where email = $1 or username = $1";
        assert_eq!(login(text, Dialect::Mysql), Ok(text.replace("$1", "?")));
    }

    #[test]
    fn an_id_is_read_only_if_it_identifies_the_user() {
        for (rest, expected) in [
            ("u where name = $1", Some(" id AS")),
            ("u join p using (x) where u.name = $1 and client = ${clientid}", Some(" u.id AS")),
            ("u join p using (x) where name = $1", None),
            ("u where name = $1 order by created desc", None),
            ("u where name = $1 and token = ${password}", None),
        ] {
            let query = LoginQuery::new("key", &format!("select hash from {rest}"), Dialect::Postgres).expect(rest);
            assert_eq!(
                query.with_id.map(|query| query.text.contains(expected.unwrap_or_default())),
                expected.map(|_| true),
                "{rest}"
            );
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
