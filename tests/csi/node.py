"""The node plugin with its registration. Its only state is the mount table."""

import concurrent.futures
import fcntl
import functools
import os
import pathlib
import signal
import struct

import grpc

from calls import NAME, ZONE, Refused, Violation, read_json, run
from disks import attached_device
from messages import REQUESTS, decode, encode

ENDPOINT = pathlib.Path(f"/var/lib/kubelet/plugins/{NAME}/csi.sock")
REGISTRATION = pathlib.Path(f"/var/lib/kubelet/plugins_registry/{NAME}-reg.sock")
CAPABILITIES = {"STAGE_UNSTAGE_VOLUME": 1, "GET_VOLUME_STATS": 2, "EXPAND_VOLUME": 3, "SINGLE_NODE_MULTI_WRITER": 5}
SINGLE_NODE_SINGLE_WRITER = 6
UNIT_BYTES = 1
UNIT_INODES = 2
# The ioctl that ext4 and XFS share, and its flag for flushing nothing.
FS_IOC_SHUTDOWN = 0x8004587D
NOLOGFLUSH = 2


def mounts():
    """Maps mount points to their sources. Unlike stat, this works on a file system that has lost its device."""
    return {line.split()[1]: line.split()[0] for line in pathlib.Path("/proc/self/mounts").read_text().splitlines()}


def targets(staging_path):
    """Returns the paths at which a staged file system is published."""
    table = mounts()
    return [path for path, source in table.items() if source == table.get(staging_path) and path.endswith("/mount")]


def unmount(path):
    while path in mounts():
        run("umount", "--no-mtab", "--no-canonicalize", path)


def mount(source, path, options, fs_type="auto"):
    run("mount", "--no-mtab", "-t", fs_type, "-o", ",".join(options or ["defaults"]), source, path)


class Node(grpc.GenericRpcHandler):
    """The methods in upper case are the calls."""

    def __init__(self, recorder, name):
        self.recorder = recorder
        self.name = name

    def serve(self):
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        servers = []
        for socket in (ENDPOINT, REGISTRATION):
            socket.parent.mkdir(exist_ok=True)
            servers.append(grpc.server(concurrent.futures.ThreadPoolExecutor(32), handlers=[self]))
            servers[-1].add_insecure_port(f"unix://{socket}")
            servers[-1].start()
        signal.sigwait([signal.SIGTERM])
        REGISTRATION.unlink()
        # A normal exit would wait for the calls that are held.
        os._exit(0)

    def service(self, handler_call_details):
        _, service, method = handler_call_details.method.split("/")
        if method not in REQUESTS or service != ("csi.v1.Node" if method.startswith("Node") else "pluginregistration.Registration"):
            return None
        return grpc.unary_unary_rpc_method_handler(functools.partial(self.respond, method))

    def respond(self, method, data, context):
        try:
            return self.recorder.call(method, self.name, decode(REQUESTS[method], data), getattr(self, method)) or b""
        except Refused as error:
            return context.abort(grpc.StatusCode[error.code], error.message)

    def device(self, volume):
        return attached_device(self.recorder.directory, volume, self.name)

    def lose_unflushed_data(self):
        """Shuts down the file systems of the node's volumes, which the end of its mount namespace would flush."""
        for link in self.recorder.directory.glob(f"attachments/*@{self.name}"):
            with self.device(link.name.split("@")[0]) as device:
                for path in [path for path, source in mounts().items() if source == device and path.endswith("/globalmount")]:
                    root = os.open(path, os.O_RDONLY)
                    if os.fstat(root).st_dev == os.stat(device).st_rdev:
                        fcntl.ioctl(root, FS_IOC_SHUTDOWN, struct.pack("I", NOLOGFLUSH))
                    os.close(root)

    def GetInfo(self):
        return encode("CSIPlugin", NAME, str(ENDPOINT), ["1.0.0"])

    def NotifyRegistrationStatus(self, **_):
        pass

    def NodeGetInfo(self):
        settings = read_json(self.recorder.directory / f"{self.name}.node")
        return encode(f"id-{self.name}", settings.get("limit", 0), encode([encode(ZONE, settings.get("zone", "a"))]))

    def NodeGetCapabilities(self):
        return encode([encode(encode(number)) for number in CAPABILITIES.values()])

    def NodeStageVolume(self, volume_id, staging_target_path, volume_capability, publish_context=None, **_):
        if publish_context != {"attachedTo": self.name}:
            raise Violation(f"the publish context {publish_context} is not that of this node's attachment")
        with self.device(volume_id) as device:
            mounted = mounts().get(staging_target_path)
            if mounted not in (None, device):
                raise Refused("ALREADY_EXISTS", "the staging path has the mount of an earlier attachment")
            if "mount" in volume_capability and not mounted:
                options = volume_capability["mount"]
                mount(device, staging_target_path, options.get("mount_flags"), options.get("fs_type", "auto"))

    def NodeUnstageVolume(self, volume_id, staging_target_path):
        if published := targets(staging_target_path):
            raise Violation(f"{volume_id} is unstaged while it is published at {published}")
        unmount(staging_target_path)

    def NodePublishVolume(self, volume_id, target_path, volume_capability, staging_target_path="", **request):
        if target_path in mounts():
            return
        target = pathlib.Path(target_path)
        context = request.get("volume_context", {})
        options = ["bind", "ro" if request.get("readonly") else "rw"]
        if context.get("csi.storage.k8s.io/ephemeral") == "true":
            target.mkdir(exist_ok=True)
            mount(NAME, target, ["size=1m"], "tmpfs")
            for name, content in {**context, **request.get("secrets", {})}.items():
                (target / name.split("/")[-1]).write_text(content)
            return
        with self.device(volume_id) as device:
            if "block" in volume_capability:
                target.touch()
                mount(device, target, options)
                return
            if mounts().get(staging_target_path) != device:
                raise Violation(f"{volume_id} is published without being staged")
            if volume_capability["access_mode"]["mode"] == SINGLE_NODE_SINGLE_WRITER and targets(staging_target_path):
                raise Violation(f"two writers: {volume_id} is already published at {targets(staging_target_path)}")
            target.mkdir(exist_ok=True)
            mount(staging_target_path, target, options)

    def NodeUnpublishVolume(self, target_path, **_):
        unmount(target_path)
        target = pathlib.Path(target_path)
        if not target.is_dir():
            target.unlink(missing_ok=True)
        elif any(target.iterdir()):
            raise Violation(f"{target} has files on the node's own disk")
        else:
            target.rmdir()

    def NodeGetVolumeStats(self, volume_path, **_):
        if volume_path not in mounts():
            raise Refused("NOT_FOUND", f"nothing is mounted at {volume_path}")
        if not os.path.isdir(volume_path):
            with open(volume_path, "rb") as device:
                return encode([encode(0, device.seek(0, os.SEEK_END), 0, UNIT_BYTES)])
        usage = os.statvfs(volume_path)
        sizes = [blocks * usage.f_frsize for blocks in (usage.f_bavail, usage.f_blocks, usage.f_blocks - usage.f_bfree)]
        return encode([encode(*sizes, UNIT_BYTES), encode(usage.f_favail, usage.f_files, usage.f_files - usage.f_ffree, UNIT_INODES)])

    def NodeExpandVolume(self, volume_id, volume_path, capacity_range, **_):
        """Supports only XFS, because growing a mounted ext4 needs CAP_SYS_RESOURCE, which some test machines lack."""
        with self.device(volume_id) as device:
            if os.path.isdir(volume_path):
                if mounts().get(volume_path) != device:
                    raise Refused("NOT_FOUND", f"{volume_id} is not mounted at {volume_path}")
                run("xfs_growfs", volume_path)
        return encode(capacity_range["required_bytes"])
