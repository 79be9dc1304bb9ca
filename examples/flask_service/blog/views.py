"""Stores a post and its job in one transaction."""

from flask import Blueprint, request

from blog.jobs import service
from blog.models import Post, db

posts = Blueprint("posts", __name__)


@posts.post("/posts")
def create() -> dict:
    post = Post(body=request.form["body"])
    db.session.add(post)
    db.session.flush()  # for its id
    service.send(db.session, {"post": post.id}, to="blog")
    db.session.commit()
    return {"id": post.id}


@posts.get("/posts/<int:number>")
def show(number: int) -> dict:
    post = db.get_or_404(Post, number)
    return {"body": post.body, "words": post.words}
