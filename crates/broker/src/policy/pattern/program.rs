//! Turns the tree of a regular expression into instructions. A repetition becomes a copy for each count.

use super::syntax::{Anchor, Class, Enclosure, Node, Tree};

const INSTRUCTIONS_MAX: usize = 8192;
/// Limit for the nodes that are compiled, each copy counted. Copies of an empty group make no instructions, so
/// `((){9999}){9999}` would otherwise take long without reaching the other limit.
const NODES_MAX: usize = 8 * INSTRUCTIONS_MAX;

/// An instruction fails or continues with the next one, unless it names another by its position.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Instruction {
    Literal(char),
    Class(usize),
    Anchor(Anchor),
    StepBack(usize),
    /// Continues with the first, and with the second if that fails.
    Either(usize, usize),
    Jump(usize),
    /// Stores the offset in the name in a register.
    Store(usize),
    /// Ends a group: its start is in the first register, and its text goes to the two after it.
    Capture(usize),
    /// Matches the text of the group with this first register.
    BackReference {
        register: usize,
        ignores_case: bool,
    },
    /// Leaves a loop if the offset is still that in the register.
    ExitIfEmpty {
        register: usize,
        exit: usize,
    },
    /// Matches the next instructions up to their own [`Self::Accept`], and continues at the position.
    Enclosed(Enclosure, usize),
    Accept,
}

#[derive(Clone)]
pub(super) struct Program {
    instructions: Vec<Instruction>,
    classes: Vec<Class>,
    /// Only patterns with back references have registers.
    registers: usize,
}

impl Program {
    /// Returns `None` if the program would be too large.
    pub(super) fn compile(tree: Tree) -> Option<Self> {
        let mut program =
            Self { instructions: Vec::new(), classes: tree.classes, registers: 3 * tree.captures };
        program.add_node(&tree.root, &mut 0)?;
        program.add(Instruction::Accept)?;
        Some(program)
    }

    pub(super) fn instructions(&self) -> &[Instruction] {
        &self.instructions
    }

    pub(super) fn class(&self, number: usize) -> Option<&Class> {
        self.classes.get(number)
    }

    pub(super) fn registers(&self) -> usize {
        self.registers
    }

    /// Returns the position of the instruction.
    fn add(&mut self, instruction: Instruction) -> Option<usize> {
        let at = self.instructions.len();
        self.instructions.push(instruction);
        (at < INSTRUCTIONS_MAX).then_some(at)
    }

    /// Adds an instruction that [`Self::complete`] replaces when its target is known.
    fn reserve(&mut self) -> Option<usize> {
        self.add(Instruction::Accept)
    }

    /// Replaces a reserved instruction by one whose target is the next new instruction.
    fn complete(&mut self, at: usize, instruction: impl FnOnce(usize) -> Instruction) -> Option<()> {
        let target = self.instructions.len();
        self.instructions.get_mut(at).map(|reserved| *reserved = instruction(target))
    }

    fn add_node(&mut self, node: &Node, nodes: &mut usize) -> Option<()> {
        *nodes += 1;
        if *nodes > NODES_MAX {
            return None;
        }
        let last = match node {
            Node::Literal(literal) => Instruction::Literal(*literal),
            Node::Class(number) => Instruction::Class(*number),
            Node::Anchor(anchor) => Instruction::Anchor(*anchor),
            Node::StepBack(characters) => Instruction::StepBack(*characters),
            Node::BackReference { group, ignores_case } => {
                Instruction::BackReference { register: 3 * (group - 1), ignores_case: *ignores_case }
            }
            Node::Capture(_, node) if self.registers == 0 => return self.add_node(node, nodes),
            Node::Capture(group, node) => {
                self.add(Instruction::Store(3 * (group - 1)))?;
                self.add_node(node, nodes)?;
                Instruction::Capture(3 * (group - 1))
            }
            Node::Sequence(parts) => return parts.iter().try_for_each(|part| self.add_node(part, nodes)),
            Node::Alternatives(alternatives) => return self.add_alternatives(alternatives, nodes),
            Node::Repeat { node, min, max, is_lazy } => {
                (0..*min).try_for_each(|_| self.add_node(node, nodes))?;
                return self.add_optional(node, max.map(|max| max - min), *is_lazy, nodes);
            }
            Node::Enclosed(enclosure, node) => {
                let start = self.reserve()?;
                self.add_node(node, nodes)?;
                self.add(Instruction::Accept)?;
                return self.complete(start, |after| Instruction::Enclosed(*enclosure, after));
            }
        };
        self.add(last).map(drop)
    }

    fn add_alternatives(&mut self, alternatives: &[Node], nodes: &mut usize) -> Option<()> {
        let (last, others) = alternatives.split_last()?;
        let mut ends = Vec::new();
        for alternative in others {
            let start = self.reserve()?;
            self.add_node(alternative, nodes)?;
            ends.push(self.reserve()?);
            self.complete(start, |next| Instruction::Either(start + 1, next))?;
        }
        self.add_node(last, nodes)?;
        ends.into_iter().try_for_each(|end| self.complete(end, Instruction::Jump))
    }

    /// Adds up to `count` repetitions, or any number.
    fn add_optional(
        &mut self,
        node: &Node,
        count: Option<usize>,
        is_lazy: bool,
        nodes: &mut usize,
    ) -> Option<()> {
        let mut starts = Vec::new();
        for _ in 0..count.unwrap_or(0) {
            starts.push(self.reserve()?);
            self.add_node(node, nodes)?;
        }
        if count.is_none() {
            let start = self.reserve()?;
            starts.push(start);
            // Without registers, the matcher ends a loop that makes no progress, because it repeats no state.
            if self.registers > 0 && !matches!(node, Node::Literal(_) | Node::Class(_)) {
                let register = self.registers;
                self.registers += 1;
                self.add(Instruction::Store(register))?;
                self.add_node(node, nodes)?;
                self.add(Instruction::ExitIfEmpty { register, exit: self.instructions.len() + 2 })?;
            } else {
                self.add_node(node, nodes)?;
            }
            self.add(Instruction::Jump(start))?;
        }
        starts.into_iter().try_for_each(|start| {
            let either = |exit| {
                if is_lazy {
                    Instruction::Either(exit, start + 1)
                } else {
                    Instruction::Either(start + 1, exit)
                }
            };
            self.complete(start, either)
        })
    }
}
