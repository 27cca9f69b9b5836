//! A change of each field of a service's spec. The fields come from the protobuf descriptors, so
//! tests cover a new one without being edited.

use prost::{Message as _, encoding};
use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use swarm_proto::difference::Difference;
use swarm_proto::v1::ServiceSpec;

/// Two specs that differ in one field. They need not be valid.
#[derive(Debug)]
pub struct FieldChange {
    /// The field's path: "task.container.mounts.source".
    pub field: String,
    /// The spec before.
    pub old: ServiceSpec,
    /// The spec after.
    pub new: ServiceSpec,
}

impl FieldChange {
    /// Compares the specs.
    pub fn difference(&self) -> Difference {
        Difference::between(&self.old, &self.new, &Vec::new())
    }

    /// Asserts that `output` has the name of each changed setting, in any case.
    #[track_caller]
    pub fn assert_named(&self, output: &str) {
        let (field, changes) = (&self.field, self.difference().changes);
        assert!(!changes.is_empty(), "{field} has no setting");
        for change in changes {
            let is_named = output.to_lowercase().contains(&change.label.to_lowercase());
            assert!(is_named, "{field}: {output:?} lacks {:?}", change.label);
        }
    }
}

/// Returns a change for each field of a service's spec, at any depth.
pub fn field_changes() -> Vec<FieldChange> {
    let set = FileDescriptorSet::decode(swarm_proto::FILE_DESCRIPTOR_SET).expect("generated");
    let fields = &message(&set, ".swarm.v1.ServiceSpec").field;
    let all = fields.iter().flat_map(|field| encodings(&set, field));
    // The managers clear this field, since no move uses the settings of rollbacks.
    let stored = all.filter(|(field, _)| field != "rollback.order_is_default");
    stored
        .map(|(field, versions)| {
            let [old, new] = versions.map(|bytes| {
                let mut spec = ServiceSpec::decode(&*bytes).expect("well-formed");
                spec.task
                    .get_or_insert_default()
                    .container
                    .get_or_insert_default();
                spec
            });
            FieldChange { field, old, new }
        })
        .collect()
}

fn message<'a>(set: &'a FileDescriptorSet, full_name: &str) -> &'a DescriptorProto {
    let (scope, name) = full_name.rsplit_once('.').expect("qualified");
    let files = set.file.iter().filter(|file| file.package() == &scope[1..]);
    let is_it = |message: &&DescriptorProto| message.name() == name;
    let top_level = files.flat_map(|file| &file.message_type).find(is_it);
    top_level
        .or_else(|| message(set, scope).nested_type.iter().find(is_it))
        .expect("described")
}

/// Returns the path of each scalar in `field`, and `field` encoded with two values of that scalar.
fn encodings(set: &FileDescriptorSet, field: &FieldDescriptorProto) -> Vec<(String, [Vec<u8>; 2])> {
    fn encoded<T>(tag: u32, values: [T; 2], encode: fn(u32, &T, &mut Vec<u8>)) -> [Vec<u8>; 2] {
        values.map(|value| {
            let mut bytes = Vec::new();
            encode(tag, &value, &mut bytes);
            bytes
        })
    }
    let (name, tag) = (field.name(), field.number().unsigned_abs());
    let delimited = |values: [Vec<u8>; 2]| encoded(tag, values, encoding::bytes::encode);
    let versions = match field.r#type() {
        Type::Message => match &message(set, field.type_name()).field[..] {
            [] => [Vec::new(), delimited(Default::default())[1].clone()],
            fields => {
                let inner = fields.iter().flat_map(|field| encodings(set, field));
                return inner
                    .map(|(path, versions)| (format!("{name}.{path}"), delimited(versions)))
                    .collect();
            }
        },
        Type::String if name == "path" => delimited(["/a", "/b"].map(Vec::from)),
        Type::String | Type::Bytes => delimited(["a", "b"].map(Vec::from)),
        Type::Float => encoded(tag, [0.25, 0.5], encoding::float::encode),
        Type::Bool | Type::Enum => encoded(tag, [0, 1], encoding::uint64::encode),
        _ => encoded(tag, [1, 2], encoding::uint64::encode),
    };
    vec![(name.to_owned(), versions)]
}
