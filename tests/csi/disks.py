"""The storage behind the driver: a volume is a sparse file, and each of its attachments is a loop device.

Invariant: a device is changed only through a descriptor that is known to be this driver's. The kernel releases it once the controller
has closed it or exited and no mount is left, so none outlives the lab.
"""

import contextlib
import errno
import fcntl
import os
import struct

from calls import Refused, Violation, run

# From <linux/loop.h>.
LOOP_SET_STATUS64 = 0x4C04
LOOP_GET_STATUS64 = 0x4C05
LOOP_SET_CAPACITY = 0x4C07
LOOP_CONFIGURE = 0x4C0A
LOOP_CTL_GET_FREE = 0x4C82
LO_FLAGS_AUTOCLEAR = 4
# The file's device and inode, the offset and the flags in `struct loop_info64`.
LOOP_INFO = struct.Struct("=QQ8xQ20xI176x")
# A device that starts here has no sectors, so every read and write fails.
OFFSET_BEYOND_ANY_FILE = 1 << 62
MKFS = {"ext4": ["mkfs.ext4", "-q", "-E", "nodiscard,lazy_itable_init=1,lazy_journal_init=1"], "xfs": ["mkfs.xfs", "-q", "-K"]}


def open_loop_device(image):
    with open("/dev/loop-control", "rb") as control, open(image, "r+b") as file:
        while True:
            device = open(f"/dev/loop{fcntl.ioctl(control, LOOP_CTL_GET_FREE)}", "r+b", buffering=0)
            try:
                fcntl.ioctl(device, LOOP_CONFIGURE, struct.pack("=I4x232s64x", file.fileno(), LOOP_INFO.pack(0, 0, 0, LO_FLAGS_AUTOCLEAR)))
                return device
            except OSError as error:
                device.close()
                if error.errno != errno.EBUSY:
                    raise


@contextlib.contextmanager
def attached_device(directory, volume, node):
    """Yields the path of a node's device, and keeps its number from being reused meanwhile."""
    link = directory / "attachments" / f"{volume}@{node}"
    if not link.exists():
        raise Refused("NOT_FOUND", f"{volume} is not attached to {node}")
    image = (directory / "volumes" / volume).stat()
    with open(os.readlink(link), "rb") as device:
        if LOOP_INFO.unpack(fcntl.ioctl(device, LOOP_GET_STATUS64, bytes(LOOP_INFO.size)))[:3] != (image.st_dev, image.st_ino, 0):
            raise Refused("NOT_FOUND", f"{device.name} is no longer {volume}")
        yield device.name


def is_mounted(device):
    """Returns whether any mount namespace has the device's file system."""
    try:
        os.close(os.open(device.name, os.O_RDONLY | os.O_EXCL))
        return False
    except OSError as error:
        return error.errno == errno.EBUSY


class Disks:
    """The controller service. Its methods are named after the calls."""

    def __init__(self, recorder):
        self.recorder = recorder
        self.directory = recorder.directory
        self.devices = {}
        for name in ("volumes", "snapshots", "attachments"):
            (self.directory / name).mkdir(exist_ok=True)

    def image(self, volume):
        return self.directory / "volumes" / volume

    def CreateVolume(self, volume_id, size, fs_type, source):
        if self.image(volume_id).exists():
            return
        draft = self.directory / f"{volume_id}.new"
        draft.write_bytes(b"")
        if source:
            run("cp", "--sparse=always", self.directory / source, draft)
        os.truncate(draft, max(size, draft.stat().st_size))
        if fs_type and not source:
            run(*MKFS[fs_type], draft)
        draft.rename(self.image(volume_id))

    def DeleteVolume(self, volume_id):
        if self.devices.get(volume_id):
            raise Violation(f"{volume_id} is deleted while it is attached")
        self.image(volume_id).unlink(missing_ok=True)

    def CreateSnapshot(self, volume_id, name):
        run("cp", "--sparse=always", self.image(volume_id), self.directory / "snapshots" / name)

    def ControllerPublishVolume(self, volume_id, node_id, is_shared):
        devices = self.devices.setdefault(volume_id, {})
        if node_id in devices:
            return
        if devices and not is_shared:
            raise Violation(f"two writers: {volume_id} is attached to {node_id} while {', '.join(devices)} has it")
        devices[node_id] = open_loop_device(self.image(volume_id))
        (self.directory / "attachments" / f"{volume_id}@{node_id}").symlink_to(devices[node_id].name)

    def ControllerUnpublishVolume(self, volume_id, node_id):
        if device := self.devices.get(volume_id, {}).pop(node_id, None):
            with device:
                if is_mounted(device):
                    self.recorder.record({"method": "ControllerUnpublishVolume", "node": node_id, "volume": volume_id}, "forced")
                fcntl.ioctl(device, LOOP_SET_STATUS64, LOOP_INFO.pack(0, 0, OFFSET_BEYOND_ANY_FILE, LO_FLAGS_AUTOCLEAR))
                (self.directory / "attachments" / f"{volume_id}@{node_id}").unlink()

    def ControllerExpandVolume(self, volume_id, size):
        os.truncate(self.image(volume_id), size)
        for device in self.devices.get(volume_id, {}).values():
            fcntl.ioctl(device, LOOP_SET_CAPACITY)
