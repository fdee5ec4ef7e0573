//! Compiles MiniJinja expressions, without I/O.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `environment` | The filters and operators that expressions can use |
//! | `field` | The fields that an expression reads by name |
//! | `scope` | The variables of one message, and its limits on work and memory |
//! | `selector` | The settings `exclude` and `filter` |
//! | `time` | Reads the times that devices send |

mod environment;
mod field;
mod scope;
mod selector;
#[cfg(test)]
mod tests;
pub(crate) mod time;

pub use scope::Input;
pub(crate) use scope::{EvaluationScope, MissingFieldHandling};
pub use selector::Selector;

use crate::{SettingError, one_line_excerpt};
use field::Field;
use minijinja::machinery::{CodeGenerator, Instruction, Instructions, Token, parse_expr, tokenize};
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
pub(crate) struct Expression {
    setting_name: &'static str,
    program: Program,
    /// The indexes in [`VARIABLE_NAMES`] that the expression reads. The other variables are never computed.
    variable_indexes: Vec<usize>,
    /// The fields that the expression reads without `is defined` or `default`.
    required_fields: Vec<Field>,
}

/// Why an expression has no usable result.
#[derive(Debug)]
pub(crate) struct EvaluationError {
    setting_name: &'static str,
    why: String,
    /// The message lacks a field that the expression needs.
    pub(crate) is_field_missing: bool,
}

impl fmt::Display for EvaluationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.setting_name, self.why)
    }
}

impl Expression {
    /// Compiles a setting, if it has a value. `has_item` allows the variable `item`.
    pub(crate) fn compile(
        setting: &'static str,
        source: Option<&str>,
        has_item: bool,
    ) -> Result<Option<Self>, SettingError> {
        let Some(source) = source else { return Ok(None) };
        let mut variables = Vec::new();
        let program = Program::try_new(source.to_owned(), |source| {
            let mut instructions = parse(source)?;
            for index in 0.. {
                let Some(instruction) = instructions.get_mut(index) else { break };
                variables.extend(check_instruction(instruction, has_item)?);
                environment::replace_operator(instruction);
            }
            Ok(instructions)
        });
        let program = program.map_err(|problem| (setting, problem))?;
        Ok(Some(Self {
            setting_name: setting,
            required_fields: field::required_fields(program.borrow_dependent()),
            program,
            variable_indexes: variables,
        }))
    }

    pub(crate) fn error(&self, why: &str) -> EvaluationError {
        EvaluationError { setting_name: self.setting_name, why: one_line_excerpt(why), is_field_missing: false }
    }
}

/// Enforces the limits on tokens and nesting, and rejects map keys without quotes: in `{text: topic}`, the key would be
/// the value of the variable `text`.
fn check_tokens(source: &str) -> Result<(), String> {
    // For each open bracket, whether it is a curly brace.
    let mut brackets = Vec::new();
    let (mut expects_key, mut bare_key) = (false, None);
    for (index, (token, _)) in tokenize(source, true, Default::default()).map_while(Result::ok).enumerate() {
        match (&token, bare_key.take()) {
            (Token::ParenOpen | Token::BracketOpen, _) => brackets.push(false),
            (Token::BraceOpen, _) => brackets.push(true),
            (Token::ParenClose | Token::BracketClose | Token::BraceClose, _) => drop(brackets.pop()),
            (Token::Ident(name), _) if expects_key => bare_key = Some(*name),
            (Token::Colon, Some(name)) => {
                return Err(format!("a key needs quotes: write '{name}', or ({name}) for the value of a variable"));
            }
            _ => {}
        }
        expects_key = matches!(token, Token::BraceOpen | Token::Comma) && brackets.last() == Some(&true);
        if index == MAX_EXPRESSION_TOKENS || brackets.len() > MAX_BRACKET_NESTING {
            return Err(format!(
                "an expression may have at most {MAX_EXPRESSION_TOKENS} tokens and {MAX_BRACKET_NESTING} levels of brackets"
            ));
        }
    }
    Ok(())
}

fn parse(source: &str) -> Result<Instructions<'_>, String> {
    check_tokens(source)?;
    if source.contains("{{") || source.trim_start().starts_with("{%") {
        return Err(
            "expected an expression, not a template: remove the double braces, and join text with `~`".to_owned()
        );
    }
    let tree = parse_expr(source).map_err(|error| {
        let advice = if ["&&", "||", " = ", " AND ", " OR "].iter().any(|typo| source.contains(typo)) {
            ": write `and`, `or` and `==`"
        } else if source.contains(['‘', '’', '“', '”']) {
            ": replace the typographic quotes with ' or \""
        } else {
            ""
        };
        format!("syntax error: {}{advice}", error.detail().unwrap_or_default())
    })?;
    let mut generator = CodeGenerator::new("", source);
    generator.compile_expr(&tree);
    Ok(generator.finish().0)
}

/// Rejects unknown names, because a typo would otherwise discard every message. Returns the variable that is read.
fn check_instruction(instruction: &Instruction<'_>, has_item: bool) -> Result<Option<usize>, String> {
    match *instruction {
        Instruction::Lookup("item") if !has_item => {
            Err("item requires each, and exists only in time, body, measurement, tags and fields".to_owned())
        }
        Instruction::Lookup(name) => {
            VARIABLE_NAMES.iter().position(|known| *known == name).map(Some).ok_or_else(|| {
                format!("unknown variable {name}: expected {}, none, or text in quotes", VARIABLE_NAMES.join(", "))
            })
        }
        Instruction::ApplyFilter(name, ..) if !environment::is_known_filter(name) => {
            Err(format!("unknown filter {name}"))
        }
        Instruction::PerformTest(name, ..) if !environment::is_known_test(name) => Err(format!("unknown test {name}")),
        Instruction::CallFunction("dict" | "range", _) => Ok(None),
        Instruction::CallFunction(name, _) | Instruction::CallMethod(name, _) => Err(format!(
            "unknown function {name}: use a filter or a test, as in `text | lower` or `topic is startingwith('a')`"
        )),
        _ => Ok(None),
    }
}
