//! Random numbers that depend only on the seed.

pub use getrandom::Error;

use super::{current, locked};

pub fn fill(bytes: &mut [u8]) -> Result<(), Error> {
    let process = current();
    let mut random = locked(&process.host.world.random);
    bytes.fill_with(|| random.number() as u8);
    Ok(())
}

pub fn u32() -> Result<u32, Error> {
    Ok(u64()? as u32)
}

pub fn u64() -> Result<u64, Error> {
    Ok(locked(&current().host.world.random).number())
}
