//! Compiles MiniJinja expressions, without I/O.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `environment` | The filters and operators that expressions can use |
//! | `scope` | The variables of one message, and its limits on work and memory |
//! | `selector` | The settings `exclude` and `filter` |
//! | `time` | Reads the times that devices send |

mod environment;
mod scope;
mod selector;
#[cfg(test)]
mod tests;
pub(crate) mod time;

pub use scope::Input;
pub(crate) use scope::{Missing, Scope};
pub use selector::Selector;

use crate::{SettingError, excerpt};
use minijinja::machinery::{CodeGenerator, Instruction, Instructions, Token, parse_expr, tokenize};
use scope::VARIABLES;
use std::fmt;

/// The compiler recurses over chains of operators and over brackets, so these limits protect its stack.
const MAX_TOKENS: usize = 800;
const MAX_NESTING: usize = 32;

self_cell::self_cell! {
    struct Program {
        owner: String,
        #[covariant]
        dependent: Instructions,
    }
}

/// The compiled value of a setting.
pub(crate) struct Expression {
    setting: &'static str,
    program: Program,
    /// The indexes in [`VARIABLES`] that it reads. The others are never computed.
    variables: Vec<usize>,
}

/// Why an expression has no usable result.
#[derive(Debug)]
pub(crate) struct Failure {
    setting: &'static str,
    why: String,
    /// The message lacks a field that the expression needs.
    pub(crate) is_missing: bool,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.setting, self.why)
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
                variables.extend(check(instruction, has_item)?);
                environment::replace_operator(instruction);
            }
            Ok(instructions)
        });
        Ok(Some(Self { setting, program: program.map_err(|problem| (setting, problem))?, variables }))
    }

    pub(crate) fn error(&self, why: &str) -> Failure {
        Failure { setting: self.setting, why: excerpt(why), is_missing: false }
    }

    pub(crate) fn missing(&self) -> Failure {
        let why = "the message lacks a field that the expression needs: check its name, or add `| default(VALUE)`";
        Failure { is_missing: true, ..self.error(why) }
    }
}

fn parse(source: &str) -> Result<Instructions<'_>, String> {
    let mut nesting = 0_usize;
    for (index, (token, _)) in tokenize(source, true, Default::default()).map_while(Result::ok).enumerate() {
        match token {
            Token::ParenOpen | Token::BracketOpen | Token::BraceOpen => nesting += 1,
            Token::ParenClose | Token::BracketClose | Token::BraceClose => nesting = nesting.saturating_sub(1),
            _ => {}
        }
        if index == MAX_TOKENS || nesting > MAX_NESTING {
            return Err(format!(
                "an expression may have at most {MAX_TOKENS} tokens and {MAX_NESTING} levels of brackets"
            ));
        }
    }
    if source.contains("{{") || source.trim_start().starts_with("{%") {
        return Err(
            "expected an expression, not a template: remove the double braces, and join text with `~`".to_owned()
        );
    }
    let tree = parse_expr(source).map_err(|error| {
        let advice = if ["&&", "||", " = "].iter().any(|typo| source.contains(typo)) {
            ": write `and`, `or` and `==`"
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
fn check(instruction: &Instruction<'_>, has_item: bool) -> Result<Option<usize>, String> {
    match *instruction {
        Instruction::Lookup("item") if !has_item => {
            Err("item requires each, and exists only in time, body, measurement, tags and fields".to_owned())
        }
        Instruction::Lookup(name) => VARIABLES.iter().position(|known| *known == name).map(Some).ok_or_else(|| {
            format!("unknown variable {name}: expected {}, none, or text in quotes", VARIABLES.join(", "))
        }),
        Instruction::ApplyFilter(name, ..) if !environment::has_filter(name) => Err(format!("unknown filter {name}")),
        Instruction::PerformTest(name, ..) if !environment::has_test(name) => Err(format!("unknown test {name}")),
        Instruction::CallFunction("dict" | "range", _) => Ok(None),
        Instruction::CallFunction(name, _) | Instruction::CallMethod(name, _) => Err(format!(
            "unknown function {name}: use a filter or a test, as in `text | lower` or `topic is startingwith('a')`"
        )),
        _ => Ok(None),
    }
}
