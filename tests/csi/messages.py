"""The protobuf encoding of the few messages that a node plugin needs. It shares no definition with Gantry, so a wrong number there shows."""

# A message is a dict of its fields in the order of their numbers, from 1. `list` is a repeated string, and `dict` a map of strings.
CAPABILITY = {"block": {}, "mount": {"fs_type": str, "mount_flags": list, "volume_mount_group": str}, "access_mode": {"mode": int}}
REQUESTS = {
    "GetInfo": {},
    "NotifyRegistrationStatus": {"plugin_registered": bool, "error": str},
    "NodeGetInfo": {},
    "NodeGetCapabilities": {},
    "NodeStageVolume": {"volume_id": str, "publish_context": dict, "staging_target_path": str, "volume_capability": CAPABILITY,
                        "secrets": dict, "volume_context": dict},
    "NodeUnstageVolume": {"volume_id": str, "staging_target_path": str},
    "NodePublishVolume": {"volume_id": str, "publish_context": dict, "staging_target_path": str, "target_path": str,
                          "volume_capability": CAPABILITY, "readonly": bool, "secrets": dict, "volume_context": dict},
    "NodeUnpublishVolume": {"volume_id": str, "target_path": str},
    "NodeGetVolumeStats": {"volume_id": str, "volume_path": str, "staging_target_path": str},
    "NodeExpandVolume": {"volume_id": str, "volume_path": str, "capacity_range": {"required_bytes": int, "limit_bytes": int},
                         "staging_target_path": str, "volume_capability": CAPABILITY, "secrets": dict},
}
LENGTH_DELIMITED = 2


def decode(fields, data):
    """Returns the fields that are present in a message."""
    message = {}
    while data:
        key, data = split_varint(data)
        value, data = split_varint(data)
        if key & 7 == LENGTH_DELIMITED:
            value, data = data[:value], data[value:]
        name, kind = list(fields.items())[(key >> 3) - 1]
        if kind is list:
            message.setdefault(name, []).append(value.decode())
        elif kind is dict:
            entry = decode({"key": str, "value": str}, value)
            message.setdefault(name, {})[entry["key"]] = entry.get("value", "")
        elif isinstance(kind, dict):
            message[name] = decode(kind, value)
        else:
            message[name] = value.decode() if kind is str else kind(value)
    return message


def encode(*values):
    """Encodes integers, strings and encoded messages as the fields 1, 2… A list is a repeated field."""
    data = b""
    for number, field in enumerate(values, 1):
        for value in field if isinstance(field, list) else [field]:
            if isinstance(value, int):
                data += varint(number << 3) + varint(value)
            else:
                content = value.encode() if isinstance(value, str) else value
                data += varint(number << 3 | LENGTH_DELIMITED) + varint(len(content)) + content
    return data


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def split_varint(data):
    length = next(index for index, byte in enumerate(data, 1) if byte < 128)
    return sum((byte & 127) << 7 * index for index, byte in enumerate(data[:length])), data[length:]
