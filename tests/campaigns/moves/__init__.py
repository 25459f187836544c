"""Campaigns for `raftstorage import` and `raftstorage export`."""
