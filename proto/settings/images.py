"""How a command and its private node exchange a base image."""

from enum import StrEnum

#: The subdirectory of the node's data directory that has the image's files.
IMAGE_DIRECTORY = "image"
#: Begins the line with which the node reports a full disk. The disk's reserve in bytes follows.
FULL_DISK_REPORT = "full "


class ImageStep(StrEnum):
    """What the node does with IMAGE_DIRECTORY."""

    #: Start with its data.
    ADOPT = "adopt"
    #: Move the node's data there after a clean stop.
    EXPORT = "export"
