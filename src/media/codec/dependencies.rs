//! Reads the dependency descriptor, the header extension that describes the layers of a frame (AOM
//! RTP specification, appendix A).
//!
//! `str0m` parses the descriptor, and allocates for that. Most descriptors only name a template of
//! the last key frame's structure, and a table answers those. A subscriber gets the same bytes with
//! another frame number.

use flotilla_model::unit::Size;
use str0m::rtp::dependency_descriptor::{
    DecodeTargetIndication, DependencyDescriptor, DependencyDescriptorError, SharedStructure,
};

use crate::codec::{Codec, Inspection, SPATIAL_LAYERS_MAX, SpatialFrame, SpatialLayers};
use crate::discard::Discard;

/// The extension's URI in `a=extmap`.
pub const URI: &str = str0m::rtp::dependency_descriptor::URI;

const IS_START: u8 = 0x80;
const IS_END: u8 = 0x40;
const TEMPLATE_ID: u8 = 0x3f;

/// Returns the frame number of a descriptor, or `None` if it is too short for one.
#[must_use]
pub fn frame_number(descriptor: &[u8]) -> Option<u16> {
    let [_, high, low] = *descriptor.first_chunk()?;
    Some(u16::from_be_bytes([high, low]))
}

/// Overwrites the frame number of a descriptor, which must have one.
pub fn set_frame_number(descriptor: &mut [u8], number: u16) {
    descriptor[1..3].copy_from_slice(&number.to_be_bytes());
}

/// What a frame means for the layers.
#[derive(Clone, Copy, Debug)]
struct Frame {
    spatial: u8,
    temporal: u8,
    needed_by: u8,
    is_switching_up_point: bool,
}

/// The structure that a key frame declared.
struct Structure {
    shared: SharedStructure,
    /// The frame of each template id.
    templates: [Option<Frame>; TEMPLATE_ID as usize + 1],
}

/// The structures of one RTP stream.
#[derive(Default)]
pub struct Reader {
    /// The newest structure, and the one before it for late packets.
    structures: [Option<Box<Structure>>; 2],
    /// The sequence number of the packet that declared the newest structure.
    declared_in: u64,
}

impl Reader {
    /// Checks the descriptor of the packet `sequence`. For AV1, adds its layers to `inspection`,
    /// unless the structure that it refers to is unknown. An empty descriptor means that the packet
    /// has none.
    ///
    /// # Errors
    /// `Malformed`.
    pub fn read(
        &mut self,
        codec: Codec,
        sequence: u64,
        descriptor: &[u8],
        inspection: &mut Inspection,
    ) -> Result<(), Discard> {
        let (head, frame, layers) = match *descriptor {
            [] => return Ok(()),
            [head, _, _] => {
                let mut structures = self.structures.iter().flatten();
                let template = usize::from(head & TEMPLATE_ID);
                let frame = structures.find_map(|one| one.templates[template]);
                (head, frame, None)
            }
            [head, ..] => {
                let (frame, layers) = self.parse(sequence, descriptor)?.unzip();
                (head, frame, layers.flatten())
            }
        };
        if let Some(frame) = frame
            && codec == Codec::Av1
        {
            inspection.is_frame_start = head & IS_START != 0;
            inspection.descriptor.temporal = frame.temporal;
            inspection.descriptor.is_switching_up_point = frame.is_switching_up_point;
            inspection.layers = layers;
            inspection.spatial = Some(SpatialFrame {
                layer: frame.spatial,
                is_end: head & IS_END != 0,
                needed_by: frame.needed_by,
            });
        }
        Ok(())
    }

    /// Parses a descriptor with extended fields. Returns `None` if its structure is unknown.
    fn parse(
        &mut self,
        sequence: u64,
        bytes: &[u8],
    ) -> Result<Option<(Frame, Option<SpatialLayers>)>, Discard> {
        let descriptor = DependencyDescriptor::from_bytes(bytes).map_err(|_| Discard::Malformed)?;
        let template_id = descriptor.template_id();
        let structures = self.structures.iter().flatten();
        let known = structures
            .map(|one| &one.shared)
            .find(|shared| shared.template(template_id).is_some());
        let parsed = match descriptor.parse(known) {
            Ok(parsed) => parsed,
            Err(DependencyDescriptorError::UnknownSharedStructure) => return Ok(None),
            Err(_) => return Err(Discard::Malformed),
        };
        let shared = parsed.attached_structure.as_ref().or(known);
        let found = shared.and_then(|shared| {
            let frame = Frame::new(shared, template_id, &parsed.decode_target_indications)?;
            let active = parsed.updated_active_decode_targets_bitmask();
            Some((frame, active.map(|active| spatial_layers(shared, active))))
        });
        if let Some(shared) = parsed.attached_structure
            && (sequence > self.declared_in || self.structures[0].is_none())
        {
            self.structures[1] = self.structures[0].replace(Box::new(Structure::new(shared)));
            self.declared_in = sequence;
        }
        Ok(found)
    }
}

impl Structure {
    fn new(shared: SharedStructure) -> Self {
        let templates = std::array::from_fn(|id| {
            let indications = &shared.template(id as u8)?.decode_target_indications;
            Frame::new(&shared, id as u8, indications)
        });
        Self { shared, templates }
    }
}

impl Frame {
    fn new(
        shared: &SharedStructure,
        template_id: u8,
        indications: &[DecodeTargetIndication],
    ) -> Option<Self> {
        let template = shared.template(template_id)?;
        let mut frame = Self {
            spatial: template.spatial_layer_id,
            temporal: template.temporal_layer_id,
            needed_by: 0,
            is_switching_up_point: true,
        };
        for (target, indication) in shared.decode_targets().iter().zip(indications) {
            if *indication != DecodeTargetIndication::NotPresent {
                frame.needed_by |= 1 << target.spatial_layer_id;
            }
            if target.spatial_layer_id == frame.spatial && target.temporal_layer_id > frame.temporal
            {
                frame.is_switching_up_point &= *indication == DecodeTargetIndication::Switch;
            }
        }
        Some(frame)
    }
}

/// `targets` is the bitmask of the active decode targets.
fn spatial_layers(shared: &SharedStructure, targets: u32) -> SpatialLayers {
    let mut layers = SpatialLayers::default();
    for (index, target) in shared.decode_targets().iter().enumerate() {
        let layer = target.spatial_layer_id;
        layers.count = layers.count.max((layer + 1).min(SPATIAL_LAYERS_MAX as u8));
        layers.active |= u8::from(targets & 1 << index != 0) << layer;
    }
    let resolutions = shared.resolutions().unwrap_or_default();
    for (size, resolution) in layers.sizes.iter_mut().zip(resolutions) {
        *size = Some(Size {
            width: resolution.width,
            height: resolution.height,
        });
    }
    layers
}

#[cfg(test)]
mod tests {
    use str0m::rtp::dependency_descriptor::{
        ParsedDependencyDescriptor, Resolution, SharedStructureTemplate,
    };

    use super::*;

    /// Returns the descriptor of a key frame of two spatial layers, which share only key frames.
    /// Its templates are that frame, and then a delta frame of each layer.
    fn key_frame(first_template: u8) -> Vec<u8> {
        use DecodeTargetIndication::{NotPresent, Switch};
        let template = |spatial_layer_id, indications: [_; 2]| SharedStructureTemplate {
            spatial_layer_id,
            temporal_layer_id: 0,
            decode_target_indications: indications.to_vec(),
            frame_diffs: vec![],
            chain_diffs: vec![],
        };
        let templates = vec![
            template(0, [Switch, Switch]),
            template(0, [Switch, NotPresent]),
            template(1, [NotPresent, Switch]),
        ];
        let sizes = [180, 360].map(|height| Resolution { width: 1, height });
        let shared = SharedStructure::new(first_template, templates, &[], Some(sizes.to_vec()));
        let shared = shared.expect("valid");
        let parsed = ParsedDependencyDescriptor::for_frame(&shared, &shared.templates()[0], 7, 3);
        let mut parsed = parsed.expect("valid");
        parsed.attached_structure = Some(shared);
        parsed.serialize(None).expect("valid").as_bytes().to_vec()
    }

    fn read(reader: &mut Reader, sequence: u64, bytes: &[u8]) -> Result<Inspection, Discard> {
        let mut inspection = Inspection::default();
        reader.read(Codec::Av1, sequence, bytes, &mut inspection)?;
        Ok(inspection)
    }

    #[test]
    fn templates_tell_the_layers_that_need_a_frame_also_after_the_next_key_frame() {
        let mut reader = Reader::default();
        let needed_by = |reader: &mut Reader, template: u8| {
            let found = read(reader, 9, &[template, 0, 8]).expect("well formed");
            found.spatial.map(|frame| frame.needed_by)
        };
        assert_eq!(needed_by(&mut reader, 1), None);
        let key = read(&mut reader, 1, &key_frame(0)).expect("well formed");
        let layers = key.layers.expect("declared");
        assert_eq!((layers.count, layers.active), (2, 0b11));
        assert_eq!(layers.sizes[1].map(|size| size.height), Some(360));
        read(&mut reader, 5, &key_frame(3)).expect("well formed");
        let found = [0, 1, 2, 5, 6].map(|template| needed_by(&mut reader, template));
        assert_eq!(
            found,
            [Some(0b11), Some(0b01), Some(0b10), Some(0b10), None]
        );
    }

    #[test]
    fn truncated_descriptor_is_malformed() {
        let whole = key_frame(0);
        for len in [1, 2, 4, whole.len() - 2] {
            let found = read(&mut Reader::default(), 1, &whole[..len]);
            assert_eq!(found, Err(Discard::Malformed), "{len}");
        }
    }
}
