//! Compatibility of gRPC methods, protobuf fields and enum values.

use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto,
    FileDescriptorSet, MethodDescriptorProto,
};

use super::interface::{Interface, assert_compatible, breaks_of_releases, record};

const FILE: &str = "descriptors.binpb";

fn describe(descriptors: &FileDescriptorSet) -> Interface {
    let mut interface = Interface::default();
    for file in &descriptors.file {
        let package = file.package();
        add_types(&mut interface, package, &file.message_type, &file.enum_type);
        for service in &file.service {
            for method in &service.method {
                let kind = |streams| if streams { "stream" } else { "one" };
                let (request, response) = (method.input_type(), method.output_type());
                interface.add(
                    format!("{package}.{}/{}", service.name(), method.name()),
                    [
                        format!("request {} {request}", kind(method.client_streaming())),
                        format!("response {} {response}", kind(method.server_streaming())),
                    ],
                );
            }
        }
    }
    interface
}

fn add_types(
    interface: &mut Interface,
    scope: &str,
    messages: &[DescriptorProto],
    enums: &[EnumDescriptorProto],
) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        interface.add(name.clone(), None::<&str>);
        for field in &message.field {
            let item = format!("{name} field {}", field.number());
            interface.add(item, field_properties(message, field));
        }
        add_types(interface, &name, &message.nested_type, &message.enum_type);
    }
    for declared in enums {
        for value in &declared.value {
            let item = format!("{scope}.{}.{}", declared.name(), value.name());
            interface.add(item, [format!("number {}", value.number())]);
        }
    }
}

fn field_properties(message: &DescriptorProto, field: &FieldDescriptorProto) -> [String; 3] {
    let type_name = match field.type_name() {
        "" => field.r#type().as_str_name(),
        name => name,
    };
    let cardinality = match field.oneof_index {
        _ if field.label() == Label::Repeated => "repeated".to_owned(),
        _ if field.proto3_optional() => "optional".to_owned(),
        Some(index) => format!("oneof {}", message.oneof_decl[index as usize].name()),
        None => "singular".to_owned(),
    };
    [
        format!("name {}", field.name()),
        format!("type {type_name}"),
        cardinality,
    ]
}

/// The descriptors of this build, without comments.
fn current() -> FileDescriptorSet {
    let mut descriptors = FileDescriptorSet::decode(swarm_proto::FILE_DESCRIPTOR_SET).unwrap();
    for file in &mut descriptors.file {
        file.source_code_info = None;
    }
    descriptors
}

#[test]
fn methods_and_messages_of_every_release_are_kept() {
    let descriptors = current();
    record(FILE, &descriptors.encode_to_vec());
    let read = |bytes: &[u8]| describe(&FileDescriptorSet::decode(bytes).unwrap());
    assert_compatible(&breaks_of_releases(FILE, &describe(&descriptors), read));
}

/// The breaks that a change to `node.proto` causes.
fn breaks(change: impl FnOnce(&mut FileDescriptorProto)) -> Vec<String> {
    let mut changed = current();
    let mut files = changed.file.iter_mut();
    change(
        files
            .find(|file| file.name().ends_with("/node.proto"))
            .unwrap(),
    );
    describe(&current()).breaks(&describe(&changed))
}

fn fields(file: &mut FileDescriptorProto) -> &mut Vec<FieldDescriptorProto> {
    let mut messages = file.message_type.iter_mut();
    let request = messages.find(|message| message.name() == "LogsRequest");
    &mut request.unwrap().field
}

fn method(file: &mut FileDescriptorProto) -> &mut MethodDescriptorProto {
    let mut methods = file.service[0].method.iter_mut();
    methods.find(|method| method.name() == "Logs").unwrap()
}

fn local_state(file: &mut FileDescriptorProto) -> &mut EnumDescriptorProto {
    let mut enums = file.enum_type.iter_mut();
    enums.find(|found| found.name() == "LocalState").unwrap()
}

#[test]
fn each_kind_of_protobuf_break_is_detected() {
    type Change = fn(&mut FileDescriptorProto);
    let cases: [(Change, &str); 12] = [
        (
            |file| drop(fields(file).remove(0)),
            "LogsRequest field 1: removed",
        ),
        (
            |file| fields(file)[0].number = Some(999),
            "LogsRequest field 1: removed",
        ),
        (
            |file| fields(file)[0].name = Some("other".into()),
            "LogsRequest field 1: lost name task",
        ),
        (
            |file| fields(file)[0].set_type(Type::Bytes),
            "LogsRequest field 1: lost type TYPE_STRING",
        ),
        (
            |file| fields(file)[0].set_label(Label::Repeated),
            "LogsRequest field 1: lost singular",
        ),
        (
            |file| fields(file)[3].type_name = Some(".google.protobuf.Duration".into()),
            "LogsRequest field 4: lost type .google.protobuf.Timestamp",
        ),
        (
            |file| method(file).name = Some("Other".into()),
            "NodeLocal/Logs: removed",
        ),
        (
            |file| method(file).input_type = Some(".swarm.v1.InfoRequest".into()),
            "NodeLocal/Logs: lost request one .swarm.v1.LogsRequest",
        ),
        (
            |file| method(file).client_streaming = Some(true),
            "NodeLocal/Logs: lost request one .swarm.v1.LogsRequest",
        ),
        (
            |file| method(file).server_streaming = Some(false),
            "NodeLocal/Logs: lost response stream .swarm.v1.LogsResponse",
        ),
        (
            |file| drop(local_state(file).value.remove(1)),
            "LocalState.LOCAL_STATE_PENDING: removed",
        ),
        (
            |file| local_state(file).value[1].number = Some(999),
            "LocalState.LOCAL_STATE_PENDING: lost number 1",
        ),
    ];
    for (change, expected) in cases {
        assert_eq!(breaks(change), [format!("swarm.v1.{expected}")]);
    }
}

#[test]
fn protobuf_additions_are_no_breaks() {
    let found = breaks(|file| {
        let (mut field, mut rpc) = (fields(file)[0].clone(), method(file).clone());
        let mut value = local_state(file).value[0].clone();
        (field.name, field.number) = (Some("added".into()), Some(999));
        (value.name, value.number) = (Some("ADDED".into()), Some(999));
        rpc.name = Some("Added".into());
        fields(file).push(field);
        local_state(file).value.push(value);
        file.service[0].method.push(rpc);
    });
    assert_eq!(found, Vec::<String>::new());
}
