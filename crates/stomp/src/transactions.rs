//! Open transactions. The broker learns nothing of one before its `COMMIT`.

use std::collections::BTreeMap;

use crate::error::Error;
use crate::frame::Frame;
use crate::message::Publish;
use crate::subscriptions::Outcome;

/// The memory for a transaction, a settlement or a receipt, without its name.
const ENTRY_BYTES: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct Transaction {
    pub(crate) publishes: Vec<Publish<'static>>,
    /// The receipts that the publishes have asked for.
    pub(crate) receipts: Vec<Box<str>>,
    /// Message IDs. They are looked up only at the commit, because one may stand for many deliveries, and a client could take and
    /// return those again and again with a few bytes.
    pub(crate) settlements: Vec<(Box<str>, Outcome)>,
    bytes: usize,
}

#[derive(Debug)]
pub(crate) struct Transactions {
    open: BTreeMap<Box<str>, Transaction>,
    bytes: usize,
    bytes_max: usize,
}

impl Transactions {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { open: BTreeMap::new(), bytes: 0, bytes_max }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn begin(&mut self, frame: &Frame<'_>) -> Result<(), Error> {
        let name = name_of(frame)?;
        if self.open.contains_key(name) {
            return Err(Error::new(
                "Bad transaction",
                format!("The transaction {name:?} has begun already\n"),
            ));
        }
        self.open.insert(name.into(), Transaction::default());
        self.grow(name, ENTRY_BYTES + name.len()).map(drop)
    }

    pub(crate) fn end(&mut self, frame: &Frame<'_>) -> Result<Transaction, Error> {
        let name = name_of(frame)?;
        let transaction = self.open.remove(name).ok_or_else(|| unknown(name))?;
        self.bytes -= transaction.bytes;
        Ok(transaction)
    }

    pub(crate) fn is_any_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Whether a frame belongs to an open transaction.
    pub(crate) fn contains(&self, frame: &Frame<'_>) -> bool {
        frame.header("transaction").is_some_and(|name| self.open.contains_key(name))
    }

    /// Returns the open transaction that a frame names, if it names one.
    pub(crate) fn of<'a>(&self, frame: &'a Frame<'_>) -> Result<Option<&'a str>, Error> {
        match frame.header("transaction") {
            Some(name) if !self.open.contains_key(name) => Err(unknown(name)),
            name => Ok(name),
        }
    }

    pub(crate) fn add_publish(
        &mut self,
        name: &str,
        publish: Publish<'_>,
        receipt: Option<&str>,
    ) -> Result<(), Error> {
        let transaction =
            self.grow(name, publish.bytes() + receipt.map_or(0, |id| ENTRY_BYTES + id.len()))?;
        transaction.publishes.push(publish.into_owned());
        transaction.receipts.extend(receipt.map(Box::from));
        Ok(())
    }

    pub(crate) fn add_settlement(&mut self, name: &str, id: &str, outcome: Outcome) -> Result<(), Error> {
        self.grow(name, ENTRY_BYTES + id.len())?.settlements.push((id.into(), outcome));
        Ok(())
    }

    fn grow(&mut self, name: &str, bytes: usize) -> Result<&mut Transaction, Error> {
        if self.bytes + bytes > self.bytes_max {
            let text = format!(
                "The open transactions need more than {} bytes: commit earlier, or raise limits.transaction_bytes_max\n",
                self.bytes_max
            );
            return Err(Error::new("Bad transaction", text));
        }
        let transaction = self.open.get_mut(name).ok_or_else(|| unknown(name))?;
        (self.bytes, transaction.bytes) = (self.bytes + bytes, transaction.bytes + bytes);
        Ok(transaction)
    }
}

fn name_of<'a>(frame: &'a Frame<'_>) -> Result<&'a str, Error> {
    let missing = || {
        Error::new(
            "Missing transaction",
            format!("{:?} must include a 'transaction' header\n", frame.command),
        )
    };
    frame.header("transaction").ok_or_else(missing)
}

fn unknown(name: &str) -> Error {
    Error::new("Bad transaction", format!("Invalid transaction identifier: {name:?}\n"))
}
