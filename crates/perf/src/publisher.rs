//! A connection that publishes on channel 1 and tracks its confirms.

use crate::Result;
use crate::confirms::Confirms;
use crate::connection::Connection;
use crate::control::Control;
use crate::method::{CONFIRM_SELECT, CONFIRM_SELECT_OK};
use crate::read_delay::ReadDelay;
use crate::uri::Uri;

pub(crate) struct Publisher {
    pub(crate) connection: Connection,
    pub(crate) confirms: Confirms,
    /// Each wait for confirms starts with this delay.
    read_delay: ReadDelay,
}

impl Publisher {
    /// Allows at most `window` unconfirmed messages; 0 means that confirms are not used.
    pub(crate) fn open(uri: &Uri, window: u64, delays_reads: bool) -> Result<Self> {
        let mut connection = Connection::with_channel(uri)?;
        if window > 0 {
            connection.call(CONFIRM_SELECT_OK, "confirm.select", |to| {
                to.method(1, CONFIRM_SELECT, |to| to.u8(0));
            })?;
        }
        let read_delay = ReadDelay::within(if delays_reads { window / 4 } else { 0 });
        Ok(Self { connection, confirms: Confirms::new(window), read_delay })
    }

    /// Writes `count` encoded messages.
    pub(crate) fn send(&mut self, bytes: &[u8], count: u64, control: &Control) -> Result<()> {
        self.confirms.note_sent(count);
        self.connection.send(bytes, || control.is_over())
    }

    /// Reads until at most `allowed` messages are unconfirmed.
    pub(crate) fn settle(&mut self, allowed: u64, control: &Control) -> Result<()> {
        let mut read_delay = self.read_delay;
        while self.confirms.unconfirmed() > allowed && !control.is_over() {
            let read = self.connection.receive()?;
            self.connection.handle_frames(|frame| self.confirms.handle_frame(frame))?;
            if read > 0 && self.confirms.unconfirmed() > allowed {
                read_delay.wait_after(read);
            }
        }
        Ok(())
    }
}
