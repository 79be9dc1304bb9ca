"""Admission of clients (authentication and limits), and the backend state that workers share."""
