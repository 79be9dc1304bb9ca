"""The service, which sends jobs to itself."""

import ciphermq
from blog.models import Post, db

service = ciphermq.Service("blog", database=db)


@service.handler(senders=["blog"])
def count_words(job: dict, session) -> None:
    post = db.session.get(Post, job["post"])
    post.words += len(post.body.split())
    db.session.commit()
