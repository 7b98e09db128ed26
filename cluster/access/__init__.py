"""Users, their permissions, and logins."""
