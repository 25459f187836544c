"""How a command and its private node exchange a base image."""

from enum import StrEnum

#: The subdirectory of the node's data directory that has the image's files.
IMAGE_DIRECTORY = "image"


class ImageStep(StrEnum):
    """What the node does with IMAGE_DIRECTORY."""

    #: Start with its data.
    ADOPT = "adopt"
    #: Move the node's data there after a clean stop.
    EXPORT = "export"
