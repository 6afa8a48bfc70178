"""Messages between nodes: encoding, authentication and transport."""
