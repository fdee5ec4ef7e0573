//! Finds the fields that an expression reads by name, so that errors can name a misspelled field.

use super::scope::VARIABLE_NAMES;
use minijinja::Value;
use minijinja::machinery::{Instruction, Instructions};

/// A variable with at least one constant key, such as `payload.meter['L1']`.
pub(crate) struct Field {
    /// The index of the field's variable in [`VARIABLE_NAMES`].
    pub(crate) variable_index: usize,
    keys: Vec<Value>,
    /// The field's path in expression syntax.
    pub(crate) name: String,
    /// Whether the expression begins with this field, so that every evaluation reads it.
    pub(crate) starts_expression: bool,
}

impl Field {
    pub(crate) fn value_in(&self, variable: &Value) -> Option<Value> {
        let found = self.keys.iter().try_fold(variable.clone(), |value, key| value.get_item(key).ok());
        found.filter(|value| !value.is_undefined())
    }

    /// Whether `self` is `other` or a part of it.
    fn is_within(&self, other: &Self) -> bool {
        self.variable_index == other.variable_index && self.keys.starts_with(&other.keys)
    }
}

/// The fields that a program reads, except those that it guards with `is defined` or `default`.
pub(crate) fn required_fields(program: &Instructions<'_>) -> Vec<Field> {
    let instructions: Vec<_> = (0..).map_while(|index| program.get(index)).collect();
    let (mut required, mut optional) = (Vec::new(), Vec::new());
    for (field, rest) in (0..instructions.len()).filter_map(|index| parse(&instructions[index..], index == 0)) {
        match rest.iter().find(|next| !matches!(next, Instruction::LoadConst(_) | Instruction::Lookup(_))) {
            Some(
                Instruction::PerformTest("defined" | "undefined", ..) | Instruction::ApplyFilter("default" | "d", ..),
            ) => optional.push(field),
            _ => required.push(field),
        }
    }
    required.retain(|field| !optional.iter().any(|tested| field.is_within(tested)));
    required
}

/// The field that the instructions begin with, and the remaining instructions.
fn parse<'a, 's>(all: &'a [&'a Instruction<'s>], is_first: bool) -> Option<(Field, &'a [&'a Instruction<'s>])> {
    let (Instruction::Lookup(name), mut rest) = all.split_first()? else { return None };
    let variable = VARIABLE_NAMES.iter().position(|known| known == name)?;
    let mut field =
        Field { variable_index: variable, keys: Vec::new(), name: (*name).to_owned(), starts_expression: is_first };
    loop {
        let (key, text, after) = match rest {
            [Instruction::GetAttr(key), after @ ..] => (Value::from(*key), format!(".{key}"), after),
            [Instruction::LoadConst(key), Instruction::GetItem, after @ ..] => {
                (key.clone(), format!("[{key:?}]"), after)
            }
            _ => return (!field.keys.is_empty()).then_some((field, rest)),
        };
        field.keys.push(key);
        field.name += &text;
        rest = after;
    }
}
