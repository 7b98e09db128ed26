"""The subjects by name. Each is imported on first use, because PySyncObj is optional and slow to import."""

from collections.abc import Callable

from azimuth.cluster.sim.machine.process import Subject


def _azimuth() -> Subject:
    from azimuth.cluster.sim.subjects.azimuth import AzimuthSubject

    return AzimuthSubject()


def _async() -> Subject:
    from azimuth.cluster.sim.subjects.async_node import AsyncSubject

    return AsyncSubject()


def _pysyncobj() -> Subject:
    from azimuth.cluster.sim.subjects.syncobj_node import PySyncObjSubject

    return PySyncObjSubject()


SUBJECTS: dict[str, Callable[[], Subject]] = {
    "azimuth": _azimuth,
    "async": _async,
    "pysyncobj": _pysyncobj,
}
