//! Runs the instructions of a regular expression by backtracking.
//!
//! A state is an instruction and an offset in the name. Without back references, a state that has been tried would
//! fail again, so none is tried twice, and even `(a+)+b` takes a time proportional to the length of the name. Only back
//! references and lookarounds can need more, and reach the limit for the steps.

use super::program::{Instruction, Program};
use super::syntax::{Anchor, Enclosure};

/// Steps that are allowed besides one for each state. They take about a tenth of a millisecond.
const EXTRA_STEPS: usize = 20_000;
/// Limits time and memory for texts that are far longer than the 255 bytes of a name.
const STATES_MAX: usize = 1 << 22;

/// Returns whether the program matches anywhere in the name, or `None` if that takes too many steps.
pub(super) fn search(program: &Program, name: &str) -> Option<bool> {
    let instructions = program.instructions();
    // Most names differ from most patterns in their first characters.
    let is_anchored = instructions.first() == Some(&Instruction::Anchor(Anchor::Start));
    let literal = |instruction: &Instruction| match instruction {
        Instruction::Literal(literal) => Some(*literal),
        _ => None,
    };
    let prefix = instructions.iter().skip(usize::from(is_anchored)).map_while(literal);
    let has_prefix = |offset: &usize| {
        let mut rest = name.get(*offset..).unwrap_or_default().chars();
        prefix.clone().all(|literal| rest.next() == Some(literal))
    };
    let last_start = if is_anchored { 0 } else { name.len() };
    let states = instructions.len().checked_mul(name.len() + 1).filter(|states| *states <= STATES_MAX)?;
    let mut matcher = None;
    for start in (0..=last_start).filter(|offset| name.is_char_boundary(*offset)).filter(has_prefix) {
        let matcher = matcher.get_or_insert_with(|| Matcher::new(program, name, states));
        if matcher.run(0, start)?.is_some() {
            return Some(true);
        }
    }
    Some(false)
}

/// Work for the case that the current way fails.
enum Fallback {
    Try { at: usize, offset: usize },
    Restore { register: usize, value: Option<usize> },
}

/// One run of a pattern. The methods return `None` when the steps are used up.
struct Matcher<'a> {
    program: &'a Program,
    name: &'a str,
    steps_left: usize,
    fallbacks: Vec<Fallback>,
    registers: Vec<Option<usize>>,
    /// One bit for each state that has been tried. Empty if there are registers, on which the result depends too.
    tried: Vec<u64>,
    /// Number of enclosures that are being matched, and the states that were tried in them.
    depth: usize,
    enclosed_states: Vec<usize>,
}

impl<'a> Matcher<'a> {
    fn new(program: &'a Program, name: &'a str, states: usize) -> Self {
        Self {
            program,
            name,
            steps_left: states + EXTRA_STEPS,
            fallbacks: Vec::new(),
            registers: vec![None; program.registers()],
            tried: vec![0; if program.registers() == 0 { states.div_ceil(64) } else { 0 }],
            depth: 0,
            enclosed_states: Vec::new(),
        }
    }

    /// Returns the offset at which the first way to an [`Instruction::Accept`] ends, if there is one.
    fn run(&mut self, at: usize, offset: usize) -> Option<Option<usize>> {
        let outer_fallbacks = self.fallbacks.len();
        let mut end = self.follow(at, offset)?;
        while end.is_none() && self.fallbacks.len() > outer_fallbacks {
            match self.fallbacks.pop()? {
                Fallback::Try { at, offset } => end = self.follow(at, offset)?,
                Fallback::Restore { register, value } => *self.registers.get_mut(register)? = value,
            }
        }
        Some(end)
    }

    /// Follows one way, and notes the others as fallbacks.
    fn follow(&mut self, mut at: usize, mut offset: usize) -> Option<Option<usize>> {
        while self.is_new_state(at, offset) {
            self.steps_left = self.steps_left.checked_sub(1)?;
            let (before, rest) = self.name.split_at_checked(offset)?;
            let after = |character: char| offset + character.len_utf8();
            let instruction = *self.program.instructions().get(at)?;
            at += 1;
            let next_offset = match instruction {
                Instruction::Accept => return Some(Some(offset)),
                Instruction::Literal(literal) => rest.starts_with(literal).then(|| after(literal)),
                Instruction::Class(number) => {
                    let class = self.program.class(number)?;
                    rest.chars().next().filter(|next| class.contains(*next)).map(after)
                }
                Instruction::Anchor(anchor) => is_at(anchor, before, rest).then_some(offset),
                Instruction::StepBack(0) => Some(offset),
                Instruction::StepBack(count) => before.char_indices().nth_back(count - 1).map(|(at, _)| at),
                Instruction::Either(first, second) => {
                    self.fallbacks.push(Fallback::Try { at: second, offset });
                    at = first;
                    continue;
                }
                Instruction::Jump(target) => {
                    at = target;
                    continue;
                }
                Instruction::Store(register) => self.store(register, Some(offset)).map(|()| offset),
                Instruction::Capture(register) => {
                    self.store(register + 1, self.register(register))?;
                    self.store(register + 2, Some(offset)).map(|()| offset)
                }
                Instruction::BackReference { register, ignores_case } => {
                    self.repeated_bytes(register, ignores_case, rest).map(|bytes| offset + bytes)
                }
                Instruction::ExitIfEmpty { register, exit } => {
                    at = if self.register(register) == Some(offset) { exit } else { at };
                    continue;
                }
                Instruction::Enclosed(enclosure, next) => {
                    let end = self.run_enclosed(std::mem::replace(&mut at, next), offset)?;
                    match enclosure {
                        Enclosure::Atomic => end,
                        Enclosure::Lookaround => end.is_some().then_some(offset),
                        Enclosure::NegativeLookaround => end.is_none().then_some(offset),
                    }
                }
            };
            let Some(next_offset) = next_offset else { break };
            offset = next_offset;
        }
        Some(None)
    }

    /// Like [`Self::run`], but a success is final: only the fallbacks that restore registers stay.
    fn run_enclosed(&mut self, at: usize, offset: usize) -> Option<Option<usize>> {
        let (outer_fallbacks, outer_states) = (self.fallbacks.len(), self.enclosed_states.len());
        self.depth += 1;
        let end = self.run(at, offset)?;
        self.depth -= 1;
        if end.is_some() {
            let is_try = |fallback: &mut Fallback| matches!(fallback, Fallback::Try { .. });
            self.fallbacks.extract_if(outer_fallbacks.., is_try).for_each(drop);
            // These states have not all failed, and the enclosure may be matched again at another offset.
            for state in self.enclosed_states.get(outer_states..)? {
                *self.tried.get_mut(state / 64)? &= !(1 << (state % 64));
            }
        }
        self.enclosed_states.truncate(outer_states);
        Some(end)
    }

    fn is_new_state(&mut self, at: usize, offset: usize) -> bool {
        let state = at * (self.name.len() + 1) + offset;
        let Some(word) = self.tried.get_mut(state / 64) else { return true };
        let bit = 1 << (state % 64);
        let is_new = *word & bit == 0;
        *word |= bit;
        if is_new && self.depth > 0 {
            self.enclosed_states.push(state);
        }
        is_new
    }

    fn register(&self, register: usize) -> Option<usize> {
        self.registers.get(register).copied().flatten()
    }

    fn store(&mut self, register: usize, value: Option<usize>) -> Option<()> {
        let value = std::mem::replace(self.registers.get_mut(register)?, value);
        self.fallbacks.push(Fallback::Restore { register, value });
        Some(())
    }

    /// Returns the length of a group's text if `rest` begins with it. A group that has not matched has no text.
    fn repeated_bytes(&self, register: usize, ignores_case: bool, rest: &str) -> Option<usize> {
        let text = self.name.get(self.register(register + 1)?..self.register(register + 2)?)?;
        let next = rest.get(..text.len())?;
        (next == text || ignores_case && next.eq_ignore_ascii_case(text)).then_some(text.len())
    }
}

fn is_at(anchor: Anchor, before: &str, rest: &str) -> bool {
    let is_word = |character: char| character.is_ascii_alphanumeric() || character == '_';
    match anchor {
        Anchor::Start => before.is_empty(),
        Anchor::End => rest.is_empty(),
        Anchor::EndOrLastNewline => matches!(rest, "" | "\n"),
        Anchor::LineStart => before.is_empty() || before.ends_with('\n'),
        Anchor::LineEnd => rest.is_empty() || rest.starts_with('\n'),
        Anchor::WordBoundary => before.ends_with(is_word) != rest.starts_with(is_word),
        Anchor::NoWordBoundary => before.ends_with(is_word) == rest.starts_with(is_word),
    }
}
