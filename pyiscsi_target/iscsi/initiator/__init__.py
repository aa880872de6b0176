"""The initiator side of the protocol, used by the client, the validator and the tests."""
