//! Translates MiniJinja's syntax tree into instructions that follow SQL's three-valued logic.
//!
//! The undefined value stands for "unknown". MiniJinja's own compiler ends the evaluation at the first such value. This
//! compiler instead *guards* each operand with a test, and makes the operation's result unknown if the test fails. `and`
//! and `or` can then still decide by their other operand.
//!
//! The line number of each instruction is its byte offset in the source, so that an error can give its position.

use super::environment::{self, Guard};
use super::scope::VARIABLE_NAMES;
use super::work::CHARGED_FILTERS;
use minijinja::Value;
use minijinja::machinery::ast::{self, BinOpKind, CallArg, CompareOpKind, Expr, UnaryOpKind};
use minijinja::machinery::{Instruction, Instructions};
use minijinja::value::ValueKind;

/// Only nested chains of comparisons reach this limit, because they repeat their middle operands.
const MAX_INSTRUCTIONS: u32 = 20_000;
/// The number of tests whose lookup MiniJinja can cache, and the ID that turns the cache off.
const CACHED_TESTS: u8 = 50;
const UNCACHED: u8 = u8::MAX;

/// The byte offset of an error in the source, and its description.
pub(crate) type CompileError = (usize, String);
type Compiled = Result<(), CompileError>;

/// How the result of an expression is used.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Usage {
    Value,
    /// False and unknown have the same effect, so `and` skips its right operand after either.
    Condition,
}

/// What the compiler has found out about an expression.
#[derive(Default)]
pub(crate) struct Traits {
    /// The indexes in [`VARIABLE_NAMES`] that the expression reads. The other variables are never computed.
    pub(crate) variable_indexes: Vec<usize>,
    /// Whether the expression contains `or` or `if`, and so may have a result although a field is missing.
    pub(crate) has_alternatives: bool,
    /// The filters that the expression applies.
    pub(crate) filter_names: Vec<String>,
}

/// Compiles an expression. Unknown names are errors, because a typo would otherwise discard every message.
pub(crate) fn compile<'s>(
    source: &'s str,
    tree: &Expr<'s>,
    usage: Usage,
    has_item: bool,
) -> Result<(Instructions<'s>, Traits), CompileError> {
    let program = Instructions::new("", source);
    let mut compiler = Compiler { program, length: 0, has_item, test_names: Vec::new(), traits: Traits::default() };
    compiler.expression(tree, usage)?;
    Ok((compiler.program, compiler.traits))
}

struct Compiler<'s> {
    program: Instructions<'s>,
    length: u32,
    has_item: bool,
    /// MiniJinja caches the lookup of a test under its index in this list.
    test_names: Vec<&'s str>,
    traits: Traits,
}

fn start_of(expression: &Expr<'_>) -> usize {
    expression.span().start_offset as usize
}

fn is_default_value(expression: &Expr<'_>) -> bool {
    match expression {
        Expr::Const(constant) => constant.value.kind() != ValueKind::Bool,
        other => matches!(other, Expr::List(_) | Expr::Map(_)),
    }
}

impl<'s> Compiler<'s> {
    fn add(&mut self, instruction: Instruction<'s>, at: usize) -> u32 {
        self.length += 1;
        self.program.add_with_line(instruction, u16::try_from(at).unwrap_or(u16::MAX))
    }

    fn test_instruction(&mut self, name: &'s str, arguments: Option<u16>) -> Instruction<'s> {
        let index = self.test_names.iter().position(|known| *known == name).unwrap_or_else(|| {
            self.test_names.push(name);
            self.test_names.len() - 1
        });
        Instruction::PerformTest(
            name,
            arguments,
            u8::try_from(index).ok().filter(|id| *id < CACHED_TESTS).unwrap_or(UNCACHED),
        )
    }

    /// Adds a jump that is taken unless the top of the stack passes `guard`. The value stays on the stack.
    fn jump_unless(&mut self, guard: Guard, at: usize) -> u32 {
        let test = self.test_instruction(guard.name(), Some(1));
        self.add(Instruction::DupTop, at);
        self.add(test, at);
        self.add(Instruction::JumpIfFalse(0), at)
    }

    /// Points `jump` at the next instruction.
    fn land(&mut self, jump: u32) {
        if let Some(Instruction::Jump(target) | Instruction::JumpIfFalse(target)) = self.program.get_mut(jump) {
            *target = self.length;
        }
    }

    /// The offset of the operator that follows `left`.
    fn operator_after(&self, left: &Expr<'s>) -> usize {
        let (source, end) = (self.program.source(), left.span().end_offset as usize);
        let rest = source.get(end..).unwrap_or_default();
        source.len() - rest.trim_start_matches(|next: char| next.is_whitespace() || next == ')').len()
    }

    fn value(&mut self, expression: &Expr<'s>) -> Compiled {
        self.expression(expression, Usage::Value)
    }

    /// Pushes the operands, and calls `operation` to add the instructions that replace them with one result. That
    /// result is unknown if an operand fails its guard.
    fn guarded(
        &mut self,
        operands: &[(&Expr<'s>, Option<Guard>)],
        at: usize,
        operation: impl FnOnce(&mut Self) -> Compiled,
    ) -> Compiled {
        let mut exits = Vec::new();
        for &(operand, guard) in operands {
            self.value(operand)?;
            let is_number = matches!(operand, Expr::Const(constant) if constant.value.is_number());
            exits.push(guard.filter(|_| !is_number).map(|guard| self.jump_unless(guard, at)));
        }
        operation(self)?;
        let done = self.add(Instruction::Jump(0), at);
        for exit in exits.into_iter().rev() {
            exit.into_iter().for_each(|jump| self.land(jump));
            self.add(Instruction::DiscardTop, at);
        }
        self.add(Instruction::LoadConst(Value::UNDEFINED), at);
        self.land(done);
        Ok(())
    }

    fn operation(&mut self, operands: &[(&Expr<'s>, Option<Guard>)], at: usize, last: Instruction<'s>) -> Compiled {
        self.guarded(operands, at, |compiler| {
            compiler.add(last, at);
            Ok(())
        })
    }

    fn expression(&mut self, expression: &Expr<'s>, usage: Usage) -> Compiled {
        let at = start_of(expression);
        if self.length > MAX_INSTRUCTIONS {
            return Err((at, "the expression is too complex: write chained comparisons with `and`".to_owned()));
        }
        match expression {
            Expr::Const(constant) => self.sequence([], Instruction::LoadConst(constant.value.clone()), at),
            Expr::List(list) => match list.as_const() {
                Some(constant) => self.sequence([], Instruction::LoadConst(constant), at),
                None => self.sequence(&list.items, Instruction::BuildList(Some(list.items.len())), at),
            },
            Expr::Tuple(tuple) => self.sequence(&tuple.items, Instruction::BuildTuple(Some(tuple.items.len())), at),
            Expr::Map(map) => {
                let entries = map.keys.iter().zip(&map.values).flat_map(|(key, value)| [key, value]);
                self.sequence(entries, Instruction::BuildMap(map.keys.len()), at)
            }
            Expr::Var(variable) => self.variable(variable.id, at),
            Expr::GetAttr(get) => self.member(&get.expr, None, Instruction::GetAttr(get.name)),
            Expr::GetItem(get) => self.member(&get.expr, Some(&get.subscript_expr), Instruction::GetItem),
            Expr::Slice(slice) => self.slice(slice),
            Expr::UnaryOp(unary) => match unary.op {
                UnaryOpKind::Not => self.operation(&[(&unary.expr, Some(Guard::Known))], at, Instruction::Not),
                UnaryOpKind::Neg => self.operation(&[(&unary.expr, Some(Guard::NotNull))], at, Instruction::Neg),
            },
            Expr::BinOp(binary) => self.binary(binary, usage),
            Expr::Compare(chain) => self.chain(&chain.expr, &chain.ops, usage),
            Expr::IfExpr(choice) => self.choice(choice, usage, at),
            Expr::Filter(filter) => self.filter(filter, at),
            Expr::Test(test) => self.test(test, at),
            Expr::Call(call) => self.call(call),
        }
    }

    fn sequence<'e>(
        &mut self,
        items: impl IntoIterator<Item = &'e Expr<'s>>,
        last: Instruction<'s>,
        at: usize,
    ) -> Compiled
    where
        's: 'e,
    {
        items.into_iter().try_for_each(|item| self.value(item))?;
        self.add(last, at);
        Ok(())
    }

    fn variable(&mut self, name: &'s str, at: usize) -> Compiled {
        if name == "item" && !self.has_item {
            return Err((at, "item requires each, and exists only in time, body, measurement, tags and fields".into()));
        }
        let index = VARIABLE_NAMES.iter().position(|known| *known == name).ok_or_else(|| {
            (at, format!("unknown variable {name}: expected {}, none, or text in quotes", VARIABLE_NAMES.join(", ")))
        })?;
        self.traits.variable_indexes.push(index);
        self.sequence([], Instruction::Lookup(name), at)
    }

    fn member(&mut self, parent: &Expr<'s>, key: Option<&Expr<'s>>, get: Instruction<'s>) -> Compiled {
        self.value(parent)?;
        let at = self.operator_after(parent);
        let is_known = matches!(parent, Expr::Var(variable) if variable.id != "text");
        let guard = if key.is_some() { Guard::Indexed } else { Guard::Known };
        let skip = (!is_known).then(|| self.jump_unless(guard, at));
        if let Some(key) = key {
            self.value(key)?;
            if !matches!(key, Expr::Const(_)) {
                let next = self.jump_unless(Guard::Key, at);
                self.land(next);
            }
        }
        self.add(get, at);
        skip.into_iter().for_each(|jump| self.land(jump));
        Ok(())
    }

    fn slice(&mut self, slice: &ast::Slice<'s>) -> Compiled {
        let none = Expr::Const(ast::Spanned::new(ast::Const { value: ().into() }, slice.expr.span()));
        let operands = [Some(&slice.expr), slice.start.as_ref(), slice.stop.as_ref(), slice.step.as_ref()];
        let operands = operands.map(|operand| (operand.unwrap_or(&none), operand.map(|_| Guard::Known)));
        let at = self.operator_after(&slice.expr);
        self.guarded(&operands, at, |compiler| {
            compiler.add(Instruction::ApplyFilter(environment::SLICE_FILTER, Some(4), UNCACHED), at);
            compiler.add(Instruction::UnpackList(4), at);
            compiler.sequence([], Instruction::Slice, at)
        })
    }

    fn binary(&mut self, binary: &ast::BinOp<'s>, usage: Usage) -> Compiled {
        let ast::BinOp { op, left, right } = binary;
        let at = self.operator_after(left);
        let (instruction, guard) = match op {
            // In `payload.count or 0`, the constant is a default and not a truth value.
            BinOpKind::ScOr if is_default_value(right) => {
                self.traits.has_alternatives = true;
                self.expression(left, usage)?;
                let decided = self.jump_unless(Guard::NotTrue, at);
                self.add(Instruction::DiscardTop, at);
                self.value(right)?;
                self.land(decided);
                return Ok(());
            }
            BinOpKind::ScAnd | BinOpKind::ScOr => {
                self.expression(left, usage)?;
                let is_and = matches!(op, BinOpKind::ScAnd);
                return self.connect(is_and, usage, at, |compiler| compiler.expression(right, usage));
            }
            BinOpKind::Eq => return self.comparison(left, CompareOpKind::Eq, right),
            BinOpKind::Ne => return self.comparison(left, CompareOpKind::Ne, right),
            BinOpKind::Lt => return self.comparison(left, CompareOpKind::Lt, right),
            BinOpKind::Lte => return self.comparison(left, CompareOpKind::Lte, right),
            BinOpKind::Gt => return self.comparison(left, CompareOpKind::Gt, right),
            BinOpKind::Gte => return self.comparison(left, CompareOpKind::Gte, right),
            BinOpKind::In => return self.comparison(left, CompareOpKind::In, right),
            BinOpKind::Add => (Instruction::Add, Guard::NotNull),
            BinOpKind::Sub => (Instruction::Sub, Guard::NotNull),
            BinOpKind::Mul => (Instruction::Mul, Guard::Factor),
            BinOpKind::Div => (Instruction::Div, Guard::NotNull),
            BinOpKind::FloorDiv => (Instruction::IntDiv, Guard::NotNull),
            BinOpKind::Rem => (Instruction::Rem, Guard::NotNull),
            BinOpKind::Pow => (Instruction::Pow, Guard::NotNull),
            BinOpKind::Concat => (Instruction::StringConcat, Guard::Printable),
        };
        // A list that is written out needs a guard only for printing. Its author may repeat it, as in `[0] * 3`.
        let needs_guard = |operand| !matches!(operand, &Expr::List(_)) || matches!(guard, Guard::Printable);
        let operands = [left, right].map(|operand| (operand, needs_guard(operand).then_some(guard)));
        self.operation(&operands, at, instruction)
    }

    /// Combines the top of the stack with the operand that `right` adds, by `and` or by `or`.
    fn connect(
        &mut self,
        is_and: bool,
        usage: Usage,
        at: usize,
        right: impl FnOnce(&mut Self) -> Compiled,
    ) -> Compiled {
        self.traits.has_alternatives |= !is_and;
        let (is_undecided, name) = match (is_and, usage) {
            (true, Usage::Condition) => (Guard::True, environment::AND_FILTER),
            (true, Usage::Value) => (Guard::NotFalse, environment::AND_FILTER),
            (false, _) => (Guard::NotTrue, environment::OR_FILTER),
        };
        let decided = self.jump_unless(is_undecided, at);
        right(self)?;
        self.add(Instruction::ApplyFilter(name, Some(2), UNCACHED), at);
        self.land(decided);
        Ok(())
    }

    fn comparison(&mut self, left: &Expr<'s>, kind: CompareOpKind, right: &Expr<'s>) -> Compiled {
        // A null is equal to `none`, but has no order and contains nothing.
        let (name, left_guard, right_guard) = match kind {
            CompareOpKind::Eq => ("==", Guard::Known, Guard::Known),
            CompareOpKind::Ne => ("!=", Guard::Known, Guard::Known),
            CompareOpKind::Lt => ("<", Guard::NotNull, Guard::NotNull),
            CompareOpKind::Lte => ("<=", Guard::NotNull, Guard::NotNull),
            CompareOpKind::Gt => (">", Guard::NotNull, Guard::NotNull),
            CompareOpKind::Gte => (">=", Guard::NotNull, Guard::NotNull),
            CompareOpKind::In => (environment::IN_TEST, Guard::Known, Guard::NotNull),
            CompareOpKind::NotIn => (environment::NOT_IN_TEST, Guard::Known, Guard::NotNull),
        };
        let test = self.test_instruction(name, Some(2));
        self.operation(&[(left, Some(left_guard)), (right, Some(right_guard))], self.operator_after(left), test)
    }

    /// Compiles `a < b < c` as `a < b and b < c`.
    fn chain(&mut self, first: &Expr<'s>, links: &[ast::CompareOp<'s>], usage: Usage) -> Compiled {
        let Some(link) = links.first() else { return self.value(first) };
        self.comparison(first, link.op, &link.expr)?;
        for (previous, link) in links.iter().zip(&links[1..]) {
            let at = self.operator_after(&previous.expr);
            self.connect(true, usage, at, |compiler| compiler.comparison(&previous.expr, link.op, &link.expr))?;
        }
        Ok(())
    }

    /// Like SQL's `CASE`, an unknown condition selects the `else` branch.
    fn choice(&mut self, choice: &ast::IfExpr<'s>, usage: Usage, at: usize) -> Compiled {
        self.traits.has_alternatives = true;
        self.expression(&choice.test_expr, Usage::Condition)?;
        let test = self.test_instruction(Guard::True.name(), Some(1));
        self.add(test, at);
        let otherwise = self.add(Instruction::JumpIfFalse(0), at);
        self.expression(&choice.true_expr, usage)?;
        let done = self.add(Instruction::Jump(0), at);
        self.land(otherwise);
        match &choice.false_expr {
            Some(branch) => self.expression(branch, usage)?,
            None => self.sequence([], Instruction::LoadConst(environment::OMITTED_BRANCH.clone()), at)?,
        }
        self.land(done);
        Ok(())
    }

    fn filter(&mut self, filter: &ast::Filter<'s>, at: usize) -> Compiled {
        let name = filter.name;
        let Some(input) = filter.expr.as_ref().filter(|_| environment::is_known_filter(name)) else {
            return Err((at, format!("unknown filter {name}")));
        };
        self.traits.filter_names.push(name.to_owned());
        let guard = environment::guard_of_filter(name);
        let name = CHARGED_FILTERS.into_iter().find(|charged| charged[1..] == *name).unwrap_or(name);
        self.apply(Some((input, guard)), &filter.args, at, |_, count| Instruction::ApplyFilter(name, count, UNCACHED))
    }

    fn test(&mut self, test: &ast::Test<'s>, at: usize) -> Compiled {
        let name = test.name;
        if !environment::is_known_test(name) {
            return Err((at, format!("unknown test {name}")));
        }
        let input = (&test.expr, environment::guard_of_test(name));
        self.apply(Some(input), &test.args, at, |compiler, count| compiler.test_instruction(name, count))
    }

    fn call(&mut self, call: &ast::Call<'s>) -> Compiled {
        let at = start_of(&call.expr);
        let name = match &call.expr {
            Expr::Var(function) if matches!(function.id, "dict" | "range") => {
                return self.apply(None, &call.args, at, |_, count| Instruction::CallFunction(function.id, count));
            }
            Expr::Var(function) => function.id,
            Expr::GetAttr(method) => method.name,
            other => other.description(),
        };
        let advice = "use a filter or a test, as in `text | lower` or `topic is startingwith('a')`";
        Err((at, format!("unknown function {name}: {advice}")))
    }

    /// Adds a call. If its input has a guard, an unknown positional argument also makes the result unknown. `call`
    /// receives the number of arguments, or `None` if that number is on the stack.
    fn apply(
        &mut self,
        input: Option<(&Expr<'s>, Option<Guard>)>,
        arguments: &[CallArg<'s>],
        at: usize,
        call: impl FnOnce(&mut Self, Option<u16>) -> Instruction<'s>,
    ) -> Compiled {
        let guard = input.and_then(|(_, guard)| guard);
        let guard = guard.map(|guard| if matches!(guard, Guard::Printable) { guard } else { Guard::Known });
        let leading = arguments.iter().map_while(|argument| match argument {
            CallArg::Pos(value) => Some((value, guard.filter(|_| !matches!(value, Expr::Const(_))))),
            _ => None,
        });
        let operands: Vec<_> = input.into_iter().chain(leading).collect();
        let rest = &arguments[operands.len() - usize::from(input.is_some())..];
        self.guarded(&operands, at, |compiler| {
            let count = compiler.remaining_arguments(operands.len(), rest, at)?;
            let instruction = call(compiler, count);
            compiler.sequence([], instruction, at)
        })
    }

    /// Pushes named and unpacked arguments after `pushed` positional ones. Returns the total, if it is constant.
    fn remaining_arguments(
        &mut self,
        pushed: usize,
        rest: &[CallArg<'s>],
        at: usize,
    ) -> Result<Option<u16>, CompileError> {
        if rest.is_empty() {
            return Ok(u16::try_from(pushed).ok());
        }
        self.add(Instruction::BuildList(Some(pushed)), at);
        let (mut lists, mut maps) = (1, 0);
        for argument in rest {
            match argument {
                CallArg::Pos(value) => self.sequence([value], Instruction::BuildList(Some(1)), at)?,
                CallArg::PosSplat(list) => self.value(list)?,
                CallArg::Kwarg(..) | CallArg::KwargSplat(_) => continue,
            }
            lists += 1;
        }
        for argument in rest {
            match argument {
                CallArg::Kwarg(name, value) => {
                    self.add(Instruction::LoadConst((*name).into()), at);
                    self.sequence([value], Instruction::BuildKwargs(1), at)?;
                }
                CallArg::KwargSplat(map) => self.value(map)?,
                CallArg::Pos(_) | CallArg::PosSplat(_) => continue,
            }
            maps += 1;
        }
        if maps > 0 {
            self.add(Instruction::MergeKwargs(maps), at);
            self.add(Instruction::BuildList(Some(1)), at);
            lists += 1;
        }
        self.add(Instruction::UnpackLists(lists), at);
        Ok(None)
    }
}
