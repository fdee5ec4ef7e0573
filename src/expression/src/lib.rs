//! Compiles MiniJinja expressions, without I/O.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `compiler` | Generates instructions that follow three-valued logic |
//! | `environment` | The filters and tests that expressions can use |
//! | `comparison`, `conversion` | The tests that compare values, and the filters that convert them |
//! | `field` | The fields that an expression reads by name |
//! | `payload` | Reads a payload as a value, without changing its numbers |
//! | `scope` | The variables of one message, and its limits on work and memory |
//! | `selector` | The settings `exclude` and `filter` |
//! | `time` | Reads the times that devices send |
//! | `work` | Charges for the work that MiniJinja's fuel does not cover |

mod comparison;
mod compiler;
mod conversion;
mod environment;
mod field;
pub mod payload;
mod scope;
mod selector;
#[cfg(test)]
mod tests;
pub mod time;
mod work;

pub use scope::{EvaluationScope, Input};
pub use selector::Selector;

use compiler::{CompileError, Traits, Usage};
use field::Field;
use minijinja::machinery::{CodeGenerator, Instructions, Token, ast, parse_expr, tokenize};
use nightjar_config::SettingError;
use nightjar_telemetry::one_line_excerpt;
use scope::VARIABLE_NAMES;
use std::fmt;

/// The maximum number of tokens in an expression. It protects the stack, because the compiler recurses over chains of
/// operators.
const MAX_EXPRESSION_TOKENS: usize = 800;
/// The maximum depth of brackets in an expression. It protects the stack, because the compiler recurses over brackets.
const MAX_BRACKET_NESTING: usize = 32;

self_cell::self_cell! {
    struct Program {
        owner: String,
        #[covariant]
        dependent: Instructions,
    }
}

/// The compiled expression of one setting.
pub struct Expression {
    setting_name: &'static str,
    program: Program,
    traits: Traits,
    /// The fields that the expression reads without `is defined` or `default`.
    required_fields: Vec<Field>,
}

/// Why an expression has no usable result.
#[derive(Debug)]
pub struct EvaluationError {
    setting_name: &'static str,
    why: String,
    /// The message lacks a field that the expression needs.
    pub is_field_missing: bool,
    /// The parsed payload or the result exceeds [`EvaluationScope::with_memory_limit`].
    pub exceeds_memory_limit: bool,
}

impl fmt::Display for EvaluationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.setting_name, self.why)
    }
}

impl Expression {
    /// Compiles a setting, if it has a value. `has_item` allows the variable `item`.
    pub fn compile(setting: &'static str, source: Option<&str>, has_item: bool) -> Result<Option<Self>, SettingError> {
        let Some(source) = source else { return Ok(None) };
        let usage = if setting == "filter" { Usage::Condition } else { Usage::Value };
        let (mut traits, mut required_fields) = Default::default();
        let program = Program::try_new(source.to_owned(), |source| {
            let tree = parse(source)?;
            let instructions;
            (instructions, traits) = compiler::compile(source, &tree, usage, has_item)?;
            // Fields are easier to recognize in MiniJinja's own instructions, which have no guards.
            let mut generator = CodeGenerator::new("", source);
            generator.compile_expr(&tree);
            required_fields = field::required_fields(&generator.finish().0);
            Ok(instructions)
        });
        let program = program.map_err(|(at, why): CompileError| (setting, why + &describe_position(source, at)))?;
        Ok(Some(Self { setting_name: setting, program, traits, required_fields }))
    }

    /// An error that concerns this expression's result.
    pub fn error(&self, why: &str) -> EvaluationError {
        self.error_at(why, None)
    }

    fn memory_error(&self) -> EvaluationError {
        EvaluationError { exceeds_memory_limit: true, ..self.error("the message needs too much memory") }
    }

    /// An error at a byte offset in the source.
    fn error_at(&self, why: &str, at: Option<usize>) -> EvaluationError {
        let position = at.map(|at| describe_position(self.program.borrow_owner(), at)).unwrap_or_default();
        EvaluationError {
            setting_name: self.setting_name,
            why: one_line_excerpt(why) + &position,
            is_field_missing: false,
            exceeds_memory_limit: false,
        }
    }

    fn reads_variable(&self, name: &str) -> bool {
        self.traits.variable_indexes.iter().any(|index| VARIABLE_NAMES[*index] == name)
    }

    fn applies_filter(&self, name: &str) -> bool {
        self.traits.filter_names.iter().any(|applied| applied == name)
    }
}

/// The end of an error message that gives the position of a byte offset in `source`.
fn describe_position(source: &str, at: usize) -> String {
    let before = source.get(..at).unwrap_or(source);
    let column = before.chars().rev().take_while(|character| *character != '\n').count() + 1;
    match before.matches('\n').count() {
        0 => format!(" (at column {column})"),
        breaks => format!(" (at line {}, column {column})", breaks + 1),
    }
}

/// Enforces the limits on tokens and nesting, and rejects map keys without quotes: in `{text: topic}`, the key would be
/// the value of the variable `text`.
fn check_tokens(source: &str) -> Result<(), CompileError> {
    // For each open bracket, whether it is a curly brace.
    let mut brackets = Vec::new();
    let (mut expects_key, mut bare_key) = (false, None);
    for (index, (token, span)) in tokenize(source, true, Default::default()).map_while(Result::ok).enumerate() {
        let at = span.start_offset as usize;
        match (&token, bare_key.take()) {
            (Token::ParenOpen | Token::BracketOpen, _) => brackets.push(false),
            (Token::BraceOpen, _) => brackets.push(true),
            (Token::ParenClose | Token::BracketClose | Token::BraceClose, _) => drop(brackets.pop()),
            (Token::Ident(name), _) if expects_key => bare_key = Some((*name, at)),
            (Token::Colon, Some((name, at))) => {
                let why = format!("a key needs quotes: write '{name}', or ({name}) for the value of a variable");
                return Err((at, why));
            }
            _ => {}
        }
        expects_key = matches!(token, Token::BraceOpen | Token::Comma) && brackets.last() == Some(&true);
        if index == MAX_EXPRESSION_TOKENS || brackets.len() > MAX_BRACKET_NESTING {
            let limits = format!("{MAX_EXPRESSION_TOKENS} tokens and {MAX_BRACKET_NESTING} levels of brackets");
            return Err((at, format!("an expression may have at most {limits}")));
        }
    }
    Ok(())
}

fn parse(source: &str) -> Result<ast::Expr<'_>, CompileError> {
    check_tokens(source)?;
    if let Some(at) = source.find("{{").or_else(|| source.trim_start().starts_with("{%").then_some(0)) {
        let why = "expected an expression, not a template: remove the double braces, and join text with `~`";
        return Err((at, why.to_owned()));
    }
    parse_expr(source).map_err(|error| {
        let advice = if ["&&", "||", " = ", " AND ", " OR "].iter().any(|typo| source.contains(typo)) {
            ": write `and`, `or` and `==`"
        } else if source.contains(['‘', '’', '“', '”']) {
            ": replace the typographic quotes with ' or \""
        } else {
            ""
        };
        let detail = error.detail().unwrap_or_default();
        (find_syntax_error(source, detail), format!("syntax error: {detail}{advice}"))
    })
}

/// The offset of the first token with which the source has this error. MiniJinja reports only the line.
fn find_syntax_error(source: &str, detail: &str) -> usize {
    let mut end = 0;
    for (_, span) in tokenize(source, true, Default::default()).map_while(Result::ok) {
        end = span.end_offset as usize;
        let has_error = |text| parse_expr(text).is_err_and(|error| error.detail() == Some(detail));
        if !detail.contains("end of input") && source.get(..end).is_some_and(has_error) {
            return span.start_offset as usize;
        }
    }
    source.len() - source.get(end..).unwrap_or_default().trim_start().len()
}
