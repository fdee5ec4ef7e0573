//! Splits a line of a rules file into words.

/// A word in a line of a rules file. Quoted words are taken literally.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Word {
    pub(crate) text: String,
    pub(crate) quoted: bool,
}

impl Word {
    /// Whether the word is `keyword`, unquoted.
    pub(crate) fn is_keyword(&self, keyword: &str) -> bool {
        !self.quoted && self.text == keyword
    }
}

/// Splits `line` at white space. Words may be quoted with `"`, in which `\"` and `\\` are escapes. A comma outside
/// quotes is a separate word.
pub(crate) fn split_words(line: &str) -> Result<Vec<Word>, String> {
    let (mut words, mut rest) = (Vec::new(), line);
    while let Some((word, after)) = first_word(rest)? {
        words.push(word);
        rest = after;
    }
    Ok(words)
}

/// The first word of `text` as [`split_words`] reads it, and the text from the next word on.
pub(crate) fn first_word(text: &str) -> Result<Option<(Word, &str)>, String> {
    let text = text.trim_start();
    let is_separator = |c: char| c.is_whitespace() || c == ',';
    let (word, rest) = match text.chars().next() {
        None => return Ok(None),
        Some(',') => (Word { text: ",".to_owned(), quoted: false }, &text[1..]),
        Some('"') => {
            let (content, end) = parse_quoted(&text[1..])?;
            let rest = &text[1 + end..];
            if rest.starts_with(|next| !is_separator(next)) {
                return Err("expected white space after a closing quote".to_owned());
            }
            (Word { text: content, quoted: true }, rest)
        }
        Some(_) => {
            let (word, rest) = text.split_at(text.find(is_separator).unwrap_or(text.len()));
            if word.contains('"') {
                return Err("expected white space before a quote".to_owned());
            }
            (Word { text: word.to_owned(), quoted: false }, rest)
        }
    };
    Ok(Some((word, rest.trim_start())))
}

/// The text up to the closing quote, and the offset after it.
fn parse_quoted(rest: &str) -> Result<(String, usize), String> {
    let mut text = String::new();
    let mut characters = rest.char_indices();
    while let Some((at, character)) = characters.next() {
        match character {
            '"' => return Ok((text, at + 1)),
            '\\' => match characters.next() {
                Some((_, escaped @ ('"' | '\\'))) => text.push(escaped),
                _ => return Err("expected \\\" or \\\\ after a backslash in quotes".to_owned()),
            },
            plain => text.push(plain),
        }
    }
    Err("expected a closing quote".to_owned())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn lines_are_split() {
        let texts = |line: &str| split_words(line).unwrap().into_iter().map(|word| word.text).collect::<Vec<_>>();
        assert_eq!(texts("  a b,c ,d\t#"), ["a", "b", ",", "c", ",", "d", "#"]);
        assert_eq!(texts(r#"user "a b, \"c\" \\" x"#), ["user", r#"a b, "c" \"#, "x"]);
        assert_eq!(texts(""), [""; 0]);
        for wrong in ["\"a", "\"a\"b", "a\"b\"", r#""\x""#] {
            assert!(split_words(wrong).is_err(), "{wrong}");
        }
    }
}
