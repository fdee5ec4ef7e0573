//! Writes WebSocket frames, one for each MQTT packet.
//!
//! The standard allows any split, but some clients do not read a second packet in a frame until the next frame arrives,
//! and some cannot read packets in several frames. If a packet is written in parts, the frame's header with the full
//! length goes out with the first part.

use nightjar_mqtt::frame::needed;
use nightjar_platform::entropy;

/// The state of the frame that is being written.
#[derive(Debug, Default)]
pub(super) struct Framer {
    /// The number of payload bytes that are still missing from the current frame.
    remaining_payload_bytes: usize,
    /// Control frames that wait until the current frame is complete.
    pending_control_frames: Vec<u8>,
    /// The masking key of the current frame, rotated after each write. `None` on a server, because only clients mask
    /// their frames (RFC 6455 section 5.1).
    mask: Option<[u8; 4]>,
}

impl Framer {
    /// Creates a framer for a client, which masks its frames.
    pub(super) fn for_client() -> Self {
        Self { mask: Some([0; 4]), ..Self::default() }
    }

    /// Where to write control frames: to `outbox`, or to the queue behind an incomplete frame.
    pub(super) fn control_frame_buffer<'a>(&'a mut self, outbox: &'a mut Vec<u8>) -> &'a mut Vec<u8> {
        if self.remaining_payload_bytes > 0 { &mut self.pending_control_frames } else { outbox }
    }

    /// Whether a frame is incomplete.
    pub(super) fn is_within_frame(&self) -> bool {
        self.remaining_payload_bytes > 0
    }

    /// Wraps `payload`, which continues the MQTT byte stream of the previous call, in frames and appends them to `out`.
    /// Returns the number of bytes consumed. Any remaining bytes begin a packet whose length is not known yet.
    pub(super) fn frame_payload(&mut self, payload: &[u8], out: &mut Vec<u8>) -> usize {
        let mut at = 0;
        while at < payload.len() {
            if self.remaining_payload_bytes == 0 {
                let Some(size) = needed(&payload[at..]) else { break };
                write_frame_header(size, self.mask.is_some(), out);
                if let Some(mask) = &mut self.mask {
                    entropy::fill(mask);
                    out.extend_from_slice(mask);
                }
                self.remaining_payload_bytes = size;
            }
            let part = self.remaining_payload_bytes.min(payload.len() - at);
            let start = out.len();
            out.extend_from_slice(&payload[at..at + part]);
            if let Some(mask) = &mut self.mask {
                out[start..].iter_mut().zip(mask.iter().cycle()).for_each(|(byte, mask)| *byte ^= mask);
                mask.rotate_left(part % 4);
            }
            self.remaining_payload_bytes -= part;
            at += part;
            if self.remaining_payload_bytes == 0 {
                out.append(&mut self.pending_control_frames);
            }
        }
        at
    }
}

/// Writes the header of a binary frame, without the masking key (RFC 6455 section 5.2).
fn write_frame_header(length: usize, masked: bool, out: &mut Vec<u8>) {
    let masked = u8::from(masked) << 7;
    out.push(0x82);
    match (u8::try_from(length), u16::try_from(length)) {
        (Ok(short @ 0..126), _) => out.push(masked | short),
        (_, Ok(middle)) => {
            out.push(masked | 126);
            out.extend_from_slice(&middle.to_be_bytes());
        }
        _ => {
            out.push(masked | 127);
            out.extend_from_slice(&(length as u64).to_be_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A QoS 0 PUBLISH with `length` bytes after its fixed header.
    fn publish_packet(length: usize) -> Vec<u8> {
        let mut packet = vec![0x30];
        let mut rest = length;
        loop {
            let byte = u8::try_from(rest % 128).expect("a remainder");
            rest /= 128;
            packet.push(if rest > 0 { byte | 0x80 } else { byte });
            if rest == 0 {
                break;
            }
        }
        packet.extend(std::iter::repeat_n(7, length));
        packet
    }

    #[test]
    fn each_packet_is_one_frame() {
        let packets: Vec<Vec<u8>> = [0, 5, 123, 124, 200, 70_000].into_iter().map(publish_packet).collect();
        let all = packets.concat();
        let mut expected = Vec::new();
        for packet in &packets {
            write_frame_header(packet.len(), false, &mut expected);
            expected.extend_from_slice(packet);
        }
        for step in [1, 2, 3, 7, 1000, all.len()] {
            let (mut framer, mut out, mut at) = (Framer::default(), Vec::new(), 0);
            let mut end = 0;
            while at < all.len() {
                end = (end.max(at) + step).min(all.len());
                at += framer.frame_payload(&all[at..end], &mut out);
            }
            assert!(out == expected, "{step}");
        }
    }

    #[test]
    fn control_frames_wait_for_the_end_of_a_frame() {
        let (mut framer, mut out) = (Framer::default(), Vec::new());
        assert_eq!(framer.frame_payload(&[0xd0, 0, 0x30, 3, 1], &mut out), 5);
        framer.control_frame_buffer(&mut out).extend_from_slice(b"pong");
        assert!(framer.is_within_frame());
        assert_eq!(framer.frame_payload(&[2, 3], &mut out), 2);
        assert_eq!(out, [&[0x82, 2, 0xd0, 0, 0x82, 5, 0x30, 3, 1, 2, 3][..], b"pong"].concat());
        framer.control_frame_buffer(&mut out).push(9);
        assert_eq!(out.last(), Some(&9));
    }
}
