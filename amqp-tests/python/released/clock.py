"""Sets the time of stopped nodes, so that a test need not wait for a delay, and saved data opens the same at any date.

A node measures delays in a time of its own. Its file CLOCK has the last such time, and how far the system clock was ahead
of it (`crates/node/src/base/clock.rs`). The next start subtracts that difference from the system clock. A changed
difference therefore looks to the node as if it had been down for a time of our choice.
"""

import struct
import time

# The first sector of a `StateFile`: the node's time and the difference in milliseconds. A checksum follows.
TIMES = struct.Struct("<Qq")


class Clock:
    """Tells the time of the nodes, in Unix seconds. That of new nodes is the system's."""

    def __init__(self):
        self.system_ahead_s = 0.0

    def now(self):
        return time.time() - self.system_ahead_s

    def from_api(self, system_ms):
        """Converts a time that the HTTP API shows, which is always one of the system clock."""
        return system_ms / 1000 - self.system_ahead_s

    def advance_to(self, now, data_dirs):
        self.system_ahead_s = time.time() - now
        for file in (data_dir / "CLOCK" for data_dir in data_dirs):
            content = file.read_bytes()
            times = content[: TIMES.size]
            assert content.startswith(with_checksum(times)), f"{file} has a new format, which this module must learn"
            last_ms, _ = TIMES.unpack(times)
            assert last_ms <= now * 1000, "the time of a node cannot go back"
            changed = with_checksum(TIMES.pack(last_ms, round(self.system_ahead_s * 1000)))
            file.write_bytes(changed + content[len(changed) :])


def with_checksum(data):
    """Appends the CRC-32C that `StateFile` gives to its first sector, whose register starts at zero."""
    crc = 0
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = (crc >> 1) ^ (0x82F63B78 if crc & 1 else 0)
    return data + struct.pack("<I", crc ^ 0xFFFFFFFF)
